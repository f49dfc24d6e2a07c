//! Looks up host names, anew for each connection, so that a server is found after its address has
//! changed.
//!
//! The system's resolver blocks, and may hang for minutes. So each name has at most one lookup at a
//! time, on a thread that no runtime waits for. While lookups fail or are slow, the name's last
//! addresses are used.

use spline_types::lock::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;
use tokio::sync::watch;

/// Longest wait for the first addresses of a name. The system asks its next name server after 5 s.
const FIRST_LIMIT: Duration = Duration::from_secs(15);
/// Longest wait if there are earlier addresses. It leaves time to connect before a server counts as
/// silent.
const REFRESH_LIMIT: Duration = Duration::from_millis(200);
/// Most names, and so most threads. They come from the configuration.
const NAMES_MAX: usize = 1024;

static NAMES: Mutex<BTreeMap<String, watch::Sender<Name>>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Name {
    is_asked: bool,
    /// Of the last lookup that has succeeded.
    addresses: Vec<SocketAddr>,
    /// Of the last lookup.
    error: Option<String>,
}

/// The addresses of `host:port`.
///
/// # Errors
/// If the name has never had an address in this process, and the resolver refuses or does not
/// answer.
pub(crate) async fn resolve(name: &str) -> io::Result<Vec<SocketAddr>> {
    match name.parse() {
        Ok(address) => Ok(vec![address]),
        Err(_) => resolve_by(name, |name| Ok(name.to_socket_addrs()?.collect())).await,
    }
}

async fn resolve_by(
    name: &str,
    look_up: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let mut state = ask(name, look_up)?;
    let limit = if state.borrow().addresses.is_empty() { FIRST_LIMIT } else { REFRESH_LIMIT };
    let is_late = tokio::time::timeout(limit, state.changed()).await.is_err();

    let state = state.borrow();
    match &state.error {
        _ if !state.addresses.is_empty() => Ok(state.addresses.clone()),
        _ if is_late => {
            Err(io::Error::other(format!("its name is not resolved within {} s", limit.as_secs())))
        }
        Some(error) => Err(io::Error::other(error.clone())),
        None => Err(io::Error::other("its name has no address")),
    }
}

/// Begins a lookup unless one runs. The result changes when that has ended.
fn ask(
    name: &str,
    look_up: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<watch::Receiver<Name>> {
    let mut names = NAMES.lock();
    if names.len() >= NAMES_MAX && !names.contains_key(name) {
        return Err(io::Error::other(format!(
            "too many host names, use IP addresses: limit={NAMES_MAX}"
        )));
    }
    let shared = names.entry(name.to_owned()).or_default().clone();
    let (receiver, mut was_asked) = (shared.subscribe(), false);
    shared.send_if_modified(|state| {
        was_asked = std::mem::replace(&mut state.is_asked, true);
        false
    });
    if was_asked {
        return Ok(receiver);
    }

    let (name, sender) = (name.to_owned(), shared.clone());
    let thread = std::thread::Builder::new().name("resolver".into());
    if let Err(error) = thread.spawn(move || finish(&sender, look_up(&name))) {
        finish(&shared, Err(error));
    }
    Ok(receiver)
}

fn finish(shared: &watch::Sender<Name>, found: io::Result<Vec<SocketAddr>>) {
    shared.send_modify(|state| {
        state.is_asked = false;
        state.error =
            found.map(|addresses| state.addresses = addresses).err().map(|error| error.to_string());
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    fn at(host: u8) -> Vec<SocketAddr> {
        vec![([192, 0, 2, host], 1).into()]
    }

    #[tokio::test]
    async fn a_name_follows_its_address_and_keeps_the_last_one_while_the_resolver_fails_or_hangs() {
        const NAME: &str = "moving.example:1";
        let refuse = |_: &str| Err(io::Error::other("no such name"));
        assert_eq!(
            resolve_by(NAME, refuse).await.expect_err("unknown").to_string(),
            "no such name"
        );
        assert_eq!(resolve_by(NAME, |_| Ok(at(1))).await.expect("known"), at(1));

        ask(NAME, refuse).expect("asks").changed().await.expect("ends");
        let (answer, waiting) = mpsc::channel();
        let hang = move |_: &str| waiting.recv().map_err(io::Error::other);
        assert_eq!(resolve_by(NAME, hang).await.expect("the last one"), at(1));
        assert_eq!(resolve_by(NAME, |_| Ok(at(9))).await.expect("no second lookup"), at(1));

        let mut state = ask(NAME, refuse).expect("asks");
        answer.send(at(2)).expect("the lookup waits");
        state.changed().await.expect("ends");
        assert_eq!(resolve_by(NAME, refuse).await.expect("the late answer"), at(2));
    }
}
