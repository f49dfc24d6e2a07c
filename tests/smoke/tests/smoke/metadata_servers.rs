//! Three metadata servers lose their leader, while clients verify their data and allocate segments.

use spline_fault::clients::Clients;
use spline_harness::{Cluster, Shape};

#[test]
fn a_killed_leader_is_replaced_and_no_session_ends() -> anyhow::Result<()> {
    let shape = Shape { lease: "1s", copysets: Some(3), ..Shape::default() };
    let mut cluster = Cluster::start_as(&shape)?;
    let clients = Clients::start(&cluster, 1)?;
    let epochs = clients.epochs(&cluster)?;
    cluster.grow_metadata(3)?;
    clients.go_on()?;

    let leader = cluster.metadata_leader()?;
    cluster.metadata_server(leader).kill9()?;
    clients.go_on()?;
    assert_ne!(cluster.metadata_leader()?, leader);

    cluster.metadata_server(leader).start()?;
    cluster.wait_for_metadata_group()?;
    assert_eq!(clients.epochs(&cluster)?, epochs, "sessions were opened anew");
    clients.finish(&mut cluster)
}
