//! Offers that a server must refuse. Real processes and the simulation test the rest.

use super::*;
use spline_carrier::choice::Allowed;
use spline_trust::{Generation, Host, Peer, Tenant};
use spline_types::TenantId;

fn ends(there: [u8; 4], kind: PeerKind) -> Ends {
    let is_tls = matches!(kind, PeerKind::Certified(_));
    Ends {
        here: ([10, 0, 0, 1], 1).into(),
        peer: Peer { address: (there, 2).into(), kind },
        is_tls,
    }
}

fn host(role: Role) -> PeerKind {
    let name = "a".parse().expect("a name");
    PeerKind::Certified(Host { name, generation: Generation::FIRST, roles: [role].into() })
}

#[test]
fn a_connection_has_at_most_one_other_carrier() {
    let carrier = |there, kind| path_of(&ends(there, kind)).map(|it| it.carrier);
    assert_eq!(carrier([10, 0, 0, 1], PeerKind::Local(0)), Some(Carrier::SharedMemory));
    assert_eq!(carrier([10, 0, 0, 1], host(Role::Gateway)), None, "TLS within the host stays");
    assert_eq!(carrier([10, 0, 0, 2], host(Role::Gateway)), Some(Carrier::Rdma));
    assert_eq!(carrier([10, 0, 0, 2], PeerKind::Plain), Some(Carrier::Rdma));
}

#[tokio::test]
async fn other_users_other_hosts_and_tenants_get_no_carrier() {
    choice::allow(Allowed { shared_memory: true, rdma: true });
    let sender = MemorySender::bind().expect("binds");
    let (memory, rdma) = (Message::SharedMemory(sender.name()), Message::Rdma([1; _]));
    let tenant = Tenant { id: TenantId::new(2), name: "t".parse().expect("a name") };
    let own_user = nix::unistd::geteuid().as_raw();

    for (ends, offer, is_given) in [
        (ends([10, 0, 0, 1], PeerKind::Local(own_user)), &memory, true),
        (ends([10, 0, 0, 1], PeerKind::Local(own_user + 1)), &memory, false),
        (ends([10, 0, 0, 2], host(Role::Gateway)), &memory, false),
        (ends([10, 0, 0, 2], host(Role::Tenant(tenant))), &rdma, false),
    ] {
        let path = path_of(&ends).expect("has one");
        match answer(&ends, path, offer.clone()).await {
            Ok(_) => assert!(is_given, "{ends:?}"),
            Err(error) => assert!(!is_given && error.to_string().contains("gets no"), "{error}"),
        }
    }
}
