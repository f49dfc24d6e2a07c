//! Messages about queues that the device does not have.

use spline_conformance::guest::fixture::play;
use spline_conformance::guest::message::{request, u32s, u64s};
use spline_conformance::guest::ring::Doorbell;

#[test]
fn is_turned_down() -> anyhow::Result<()> {
    play(|fixture| {
        for index in [4u32, 16, 255, 256, 65_536, u32::MAX] {
            for kind in [
                request::SET_VRING_NUM,
                request::SET_VRING_BASE,
                request::SET_VRING_ENABLE,
                request::SET_VRING_ADDR,
            ] {
                let guest = fixture.greeted()?;
                let mut body = u32s(&[index, 1]);
                if kind == request::SET_VRING_ADDR {
                    body.extend(u64s(&[0, 0, 0, 0]));
                }
                guest.turned_down(kind, &body, &[])?;
            }
        }
        // In these messages, the index has eight bits (vhost-user, "A vring index").
        for index in [4u64, 16, 255] {
            for kind in [request::SET_VRING_KICK, request::SET_VRING_CALL, request::SET_VRING_ERR] {
                let guest = fixture.greeted()?;
                guest.turned_down(kind, &u64s(&[index]), &[Doorbell::new()?.fd()])?;
            }
        }
        Ok(())
    })
}
