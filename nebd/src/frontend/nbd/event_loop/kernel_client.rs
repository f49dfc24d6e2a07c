//! The kernel as the only client, for a volume that is a block device of this host.
//!
//! Part of the event loop; replaces the listeners. Must not know: how the kernel is told.

use super::EventLoop;
use crate::frontend::connection_id::ConnectionId;
use crate::frontend::kernel_nbd::Request;
use crate::frontend::kernel_nbd::attachment::AttachResult;
use crate::frontend::nbd::connection::Connection;
use crate::frontend::nbd::handshake::kernel_flags;
use rustix::event::epoll::EventFlags;
use spline_export::status::Kind;
use spline_types::OnUnavailable;
use std::os::fd::AsFd;
use std::time::Duration;

/// How long requests wait in the kernel for a nebd, if the volume's policy is to wait: a year.
const DEAD_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// The least, for a nebd that is restarted.
const DEAD_MIN: Duration = Duration::from_secs(30);

impl EventLoop {
    /// Offers the kernel a socket, if it has none that lives.
    pub(super) fn attach_again(&mut self) -> anyhow::Result<()> {
        let now = self.volume.now;
        let attachment = self.attachment.as_mut().filter(|attachment| attachment.is_due(now));
        let (Some(attachment), None) = (attachment, self.stopping) else { return Ok(()) };
        let Some(link) = self.backend.link() else { return Ok(()) };

        let export = &self.volume.export;
        let dead = match link.on_unavailable() {
            OnUnavailable::Wait => DEAD_MAX,
            OnUnavailable::FailAfter(limit) => limit.max(DEAD_MIN),
        };
        let ask = Request::Attach {
            size: export.geometry.size,
            block: export.geometry.block_size.bytes(),
            flags: kernel_flags(export),
            dead_seconds: dead.as_secs(),
            known: link.known(),
        };
        let id = ConnectionId(self.next_connection);
        self.next_connection += 1;
        let socket = attachment.attach(id, ask)?;
        self.poller.add(socket.as_fd(), id.0, EventFlags::IN)?;
        self.connections.insert(id, Connection::of_kernel(id, socket, now));
        self.record.set_has_clients(true);
        Ok(())
    }

    /// Takes the supervisor's answer.
    pub(super) fn supervisor_ready(&mut self) -> anyhow::Result<()> {
        let Some(attachment) = &mut self.attachment else { return Ok(()) };
        match attachment.answered(self.volume.now) {
            Ok(AttachResult::Attached) => {
                let device = attachment.device.to_string();
                // The status names the supervisor. If only this process were ended, the supervisor
                // would start it again.
                let supervisor = rustix::process::getppid()
                    .map_or(0, |supervisor| supervisor.as_raw_nonzero().get());
                self.publish(Kind::Device, supervisor.unsigned_abs(), vec![device])?;
            }
            Ok(AttachResult::Refused(why)) => anyhow::bail!(why),
            Ok(AttachResult::Nothing) => {}
            Err(error) => {
                tracing::error!(
                    %error,
                    "the device's supervisor has ended, map the volume again before its size \
                     changes"
                );
                // epoll reports a closed socket even if no events are asked for.
                self.poller.remove(attachment.supervisor());
            }
        }

        if self
            .attachment
            .as_ref()
            .is_some_and(|attachment| attachment.ends && !attachment.is_resizing())
        {
            self.begin_stop()?;
        }
        Ok(())
    }

    /// A connection has ended. If the kernel has disconnected the device, so does the export; if
    /// not, the kernel needs a new socket.
    pub(super) fn kernel_gone(&mut self, id: ConnectionId, said_goodbye: bool) {
        let Some(attachment) = &mut self.attachment else { return };
        let now = self.volume.now;
        if attachment.lost(id, (!said_goodbye).then_some(now))
            && said_goodbye
            && self.stopping.is_none()
        {
            tracing::info!(device = %attachment.device, "device disconnected");
            self.record.set_has_clients(false);
            self.stopping = Some(now + super::STOP_LIMIT);
        }
    }
}
