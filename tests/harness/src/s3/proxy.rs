//! A faulty way to an S3 server. It takes one request on each connection.

use crate::wait_until;
use anyhow::ensure;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_types::lock::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::Duration;

const WAIT_LIMIT: Duration = Duration::from_secs(90);
const SILENCE_POLL: Duration = Duration::from_millis(50);

/// What happens to a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    /// 503, and the server hears nothing.
    Busy,
    /// 500, after the server has executed it.
    Failed,
    /// By a moment.
    Delayed,
    /// It waits until the fault has ended.
    Silent,
    /// The server gets it again, some requests later.
    Repeated,
    /// The last tenth is missing.
    CutAnswer,
    /// In one bit.
    AlteredAnswer,
    /// Likewise.
    AlteredRequest,
    /// 200 to a put that the server never gets.
    Dropped,
    /// `NoSuchKey` for an object that may exist.
    Hidden,
    /// The 404 of a proxy whose server is away.
    Away,
    /// A web page with status 200.
    Page,
    /// A listing that is truncated, and has no token for the rest.
    Unfinished,
    /// The bucket's quota is used up.
    Full,
    /// The keys may only read.
    Denied,
    /// The object is in an archive class.
    Archived,
}

impl Fault {
    /// Those that a worker must get over by itself.
    const ALL: [Self; 12] = [
        Self::AlteredRequest,
        Self::AlteredAnswer,
        Self::Dropped,
        Self::Repeated,
        Self::Hidden,
        Self::Unfinished,
        Self::Away,
        Self::Page,
        Self::CutAnswer,
        Self::Busy,
        Self::Failed,
        Self::Delayed,
    ];

    fn fits(self, line: &str) -> bool {
        match self {
            Self::Busy
            | Self::Failed
            | Self::Delayed
            | Self::Silent
            | Self::CutAnswer
            | Self::Away
            | Self::Page => true,
            Self::Unfinished => line.contains('?'),
            Self::Denied => line.starts_with("PUT") || line.starts_with("DELETE"),
            Self::AlteredRequest => {
                line.starts_with("PUT") && ["/d/", "/tier-"].iter().any(|it| line.contains(it))
            }
            Self::Dropped | Self::Full => line.starts_with("PUT"),
            Self::AlteredAnswer | Self::Hidden | Self::Archived => {
                line.starts_with("GET") && !line.contains('?')
            }
            // The pin of a restore would come back, and wait for an operator.
            Self::Repeated => {
                line.starts_with("DELETE")
                    || line.starts_with("PUT")
                        && (!line.contains("/p/") || line.contains("-backup-"))
            }
        }
    }

    /// The answer, if the server hears nothing.
    fn answer(self) -> Option<Vec<u8>> {
        let error = |status, code| made_up(status, &format!("<Error><Code>{code}</Code></Error>"));
        Some(match self {
            Self::Busy => made_up("503 Slow Down", ""),
            Self::Dropped => made_up("200 OK", ""),
            Self::Hidden => error("404 Not Found", "NoSuchKey"),
            Self::Away => made_up("404 Not Found", "404 page not found"),
            Self::Page => made_up("200 OK", "<html><body>Back soon</body></html>"),
            Self::Unfinished => made_up(
                "200 OK",
                "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>",
            ),
            Self::Full => error("403 Forbidden", "QuotaExceeded"),
            Self::Denied => error("403 Forbidden", "AccessDenied"),
            Self::Archived => error("403 Forbidden", "InvalidObjectState"),
            _ => return None,
        })
    }
}

fn made_up(status: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    format!(
        "HTTP/1.1 {status}\r\n\
         ETag: \"0\"\r\n\
         Content-Length: {length}\r\n\
         Connection: close\r\n\
         \r\n\
         {body}"
    )
    .into_bytes()
}

#[derive(Default)]
struct State {
    dice: Option<StdRng>,
    counts: BTreeMap<Fault, usize>,
    /// Requests whose last try met a fault. The next one meets none, so nothing may fail.
    spared: BTreeSet<String>,
    late: Vec<Vec<u8>>,
    /// A fault for all requests that it fits and that have this in their first line, and how often
    /// it is still to happen.
    lasting: Option<(Fault, &'static str, usize)>,
    /// The next request with this method and this text in its first line waits until its sender in
    /// `held` is dropped.
    hold: Option<(&'static str, &'static str)>,
    delay: Duration,
    held: Vec<Sender<()>>,
    /// The paths of the objects that the server has.
    objects: BTreeSet<String>,
    has_ended: bool,
}

impl State {
    /// The rarest fault that fits: at once if it never happened, else for every other request. And
    /// the repetition that is due.
    fn draw(&mut self, line: &str) -> (Option<Fault>, Option<Vec<u8>>) {
        if let Some((fault, pattern, times @ 1..)) = &mut self.lasting
            && fault.fits(line)
            && line.contains(*pattern)
        {
            *times -= 1;
            return (Some(*fault), None);
        }

        let Some(dice) = &mut self.dice else { return (None, None) };
        let late = self.late.pop_if(|_| dice.random_ratio(1, 20));
        let fitting = Fault::ALL.into_iter().filter(|fault| fault.fits(line));
        let fault = fitting.min_by_key(|fault| self.counts.get(fault));
        let has_happened = fault.is_none_or(|fault| self.counts.contains_key(&fault));
        if self.spared.remove(line)
            || has_happened && dice.random_ratio(if line.contains('?') { 9 } else { 5 }, 10)
        {
            return (None, late);
        }
        self.spared.insert(line.into());
        (fault.inspect(|fault| *self.counts.entry(*fault).or_default() += 1), late)
    }
}

struct Upstream {
    server: SocketAddr,
    state: Mutex<State>,
}

/// It ends when it is dropped.
pub struct Proxy {
    /// Where it listens.
    pub address: SocketAddr,
    way: Arc<Upstream>,
}

impl Proxy {
    /// Without any fault so far.
    pub fn start(server: SocketAddr) -> anyhow::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let way = Arc::new(Upstream { server, state: Mutex::default() });
        let proxy = Self { address: listener.local_addr()?, way: way.clone() };
        thread::spawn(move || {
            for client in listener.incoming().flatten().take_while(|_| !way.state.lock().has_ended)
            {
                let way = way.clone();
                // An error closes the connection, which is one more fault.
                thread::spawn(move || way.serve(client));
            }
        });
        Ok(proxy)
    }

    /// Adds a time to each request.
    pub fn delay(&self, time: Duration) {
        self.way.state.lock().delay = time;
    }

    /// Those that a client must get over by itself.
    pub fn begin_faults(&self, seed: u64) {
        self.way.state.lock().dice = Some(StdRng::seed_from_u64(seed));
    }

    /// Executes the remaining repetitions. Returns the faults that never happened.
    pub fn end_faults(&self) -> anyhow::Result<Vec<Fault>> {
        self.way.state.lock().dice = None;
        let late = std::mem::take(&mut self.way.state.lock().late);
        late.iter().try_for_each(|request| self.way.forward(request).map(drop))?;
        Ok(Fault::ALL
            .into_iter()
            .filter(|fault| !self.way.state.lock().counts.contains_key(fault))
            .collect())
    }

    /// Runs `work` while the next requests with `pattern` in their first line meet a fault, so many
    /// `times` at most.
    pub fn during<T>(
        &self,
        fault: Fault,
        pattern: &'static str,
        times: usize,
        work: impl FnOnce() -> T,
    ) -> T {
        self.way.state.lock().lasting = Some((fault, pattern, times));
        let result = work();
        let left = self.way.state.lock().lasting.take();
        assert_ne!(left, Some((fault, pattern, times)), "the fault never happened");
        result
    }

    /// Keeps the next request back that has `pattern` in its first line.
    pub fn hold(&self, method: &'static str, pattern: &'static str) {
        self.way.state.lock().hold = Some((method, pattern));
    }

    /// Waits for that request. It goes on when the result is dropped, even if its sender is dead by
    /// then.
    pub fn held(&self) -> anyhow::Result<Sender<()>> {
        wait_until("a request to hold", WAIT_LIMIT, || Ok(self.way.state.lock().held.pop()))
    }

    /// How many objects have `pattern` in their key.
    pub fn objects(&self, pattern: &str) -> usize {
        self.paths(pattern).len()
    }

    /// The paths of those objects.
    pub fn paths(&self, pattern: &str) -> Vec<String> {
        self.way
            .state
            .lock()
            .objects
            .iter()
            .filter(|path| path.contains(pattern))
            .cloned()
            .collect()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.way.state.lock().has_ended = true;
        drop(TcpStream::connect(self.address));
    }
}

impl Upstream {
    fn serve(&self, mut client: TcpStream) -> anyhow::Result<()> {
        let (line, mut request) = receive(&client, true)?;
        if self
            .state
            .lock()
            .hold
            .take_if(|(method, pattern)| line.starts_with(*method) && line.contains(*pattern))
            .is_some()
        {
            let (sender, release) = channel();
            self.state.lock().held.push(sender);
            release.iter().for_each(drop);
            return Ok(client.write_all(&self.forward(&request)?)?);
        }

        let ((fault, late), delay) = {
            let mut state = self.state.lock();
            (state.draw(&line), state.delay)
        };
        thread::sleep(delay);
        late.iter().try_for_each(|request| self.forward(request).map(drop))?;
        // Another bit each way, or the answer would undo what happened to the request.
        let alter =
            |bytes: &mut [u8], bit: u8| bytes.last_mut().into_iter().for_each(|last| *last ^= bit);
        match fault {
            Some(Fault::Delayed) => thread::sleep(Duration::from_millis(50)),
            Some(Fault::Silent) => {
                while self.state.lock().lasting.is_some() {
                    thread::sleep(SILENCE_POLL);
                }
            }
            Some(Fault::Repeated) => self.state.lock().late.push(request.clone()),
            Some(Fault::AlteredRequest) => alter(&mut request, 1),
            _ => (),
        }

        let mut answer =
            fault.and_then(Fault::answer).map_or_else(|| self.forward(&request), Ok)?;
        match fault {
            Some(Fault::Failed) => answer = made_up("500 Internal Server Error", ""),
            Some(Fault::CutAnswer) => answer.truncate(answer.len() * 9 / 10),
            Some(Fault::AlteredAnswer) => alter(&mut answer, 2),
            _ => (),
        }
        Ok(client.write_all(&answer)?)
    }

    fn forward(&self, request: &[u8]) -> anyhow::Result<Vec<u8>> {
        let mut server = TcpStream::connect(self.server)?;
        server.set_read_timeout(Some(WAIT_LIMIT))?;
        server.write_all(request)?;
        let (_, answer) = receive(&server, !request.starts_with(b"HEAD"))?;
        let words: Vec<_> =
            request.split(|byte| *byte == b' ').take(2).map(String::from_utf8_lossy).collect();
        match (&*words[0], answer.starts_with(b"HTTP/1.1 20")) {
            ("PUT", true) => self.state.lock().objects.insert(words[1].to_string()),
            ("DELETE", true) => self.state.lock().objects.remove(&*words[1]),
            _ => false,
        };
        Ok(answer)
    }
}

/// A request or an answer: its first line with its range, and all of it with `Connection: close`,
/// which is not signed. Does not wait for the end of the connection, which SeaweedFS sometimes
/// keeps open all the same.
fn receive(peer: &TcpStream, has_body: bool) -> anyhow::Result<(String, Vec<u8>)> {
    let (mut peer, mut head, mut body) = (BufReader::new(peer), String::new(), Vec::new());
    while !head.ends_with("\r\n\r\n") {
        ensure!(peer.read_line(&mut head)? > 0, "closed");
    }
    let fields = if has_body { head.to_lowercase() } else { String::new() };
    if let Some(length) = fields.lines().find_map(|line| line.strip_prefix("content-length: ")) {
        body = vec![0; length.parse()?];
        peer.read_exact(&mut body)?;
    }
    // Only XML comes in chunks.
    while fields.contains("transfer-encoding: chunked") && !body.ends_with(b"0\r\n\r\n") {
        ensure!(peer.read_until(b'\n', &mut body)? > 0, "closed");
    }
    let message = [head.trim_end().as_bytes(), b"\r\nconnection: close\r\n\r\n", &body].concat();
    let range = fields.lines().find(|line| line.starts_with("range: ")).unwrap_or_default();
    Ok((format!("{}{range}", head.lines().next().unwrap_or_default()), message))
}
