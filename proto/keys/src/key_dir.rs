//! Where a host finds the wrapping key `NAME`. The first of these that exists counts: the systemd
//! credential `spline.key.NAME`, the file `NAME.key`, and what the program `command` prints.

use crate::{KeyId, KeyName, VolumeKey, WrappedKey, WrappingKey};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use spline_atomic_file::sync_directory;
use std::collections::HashMap;
use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::sync::OnceCell;
use zeroize::Zeroizing;

/// The usual directory.
pub const DEFAULT_DIR: &str = "/etc/spline/keys";
/// Longest wait for a key. nebd waits three times as long for its volume.
const LOAD_LIMIT: Duration = Duration::from_secs(10);
/// How long the command's answer is used again, because all volumes of a host may open at once.
const ANSWER_KEPT: Duration = Duration::from_secs(1);
/// Bytes that are read of a file or a command: far more than a key has.
const TEXT_BYTES_MAX: usize = 1024;

type Loaded = Result<Arc<WrappingKey>, KeyError>;

/// Why a key can not be used. No message contains a secret.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum KeyError {
    #[error("this host lacks the wrapping key, copy its file here: key={name} path={path}")]
    Missing { name: KeyName, path: PathBuf },
    #[error("the wrapping key can not be read, {why}: key={name} path={path}")]
    Unreadable { name: KeyName, path: PathBuf, why: String },
    #[error(
        "this host has another wrapping key of that name; keep a copy of it, because other volumes \
         or backups may need it, then put the right one there: key={name} id={found} \
         needed={needed}"
    )]
    Wrong { name: KeyName, found: KeyId, needed: KeyId },
    #[error("the volume's wrapped key is damaged, restore a backup: key={name}")]
    Damaged { name: KeyName },
}

/// The sources of a host's wrapping keys. Clones share the command's answers.
#[derive(Clone, Debug)]
pub struct KeyDir {
    dir: PathBuf,
    credentials: Option<PathBuf>,
    answers: Arc<Mutex<HashMap<KeyName, Arc<OnceCell<Loaded>>>>>,
}

impl KeyDir {
    /// Nothing is read before a key is needed.
    pub fn new(dir: PathBuf) -> Self {
        let credentials = std::env::var_os("CREDENTIALS_DIRECTORY").filter(|it| !it.is_empty());
        Self { dir, credentials: credentials.map(PathBuf::from), answers: Arc::default() }
    }

    /// The file of a key.
    pub fn file(&self, name: &KeyName) -> PathBuf {
        self.dir.join(format!("{name}.key"))
    }

    /// Unwraps a volume key. From then on this process leaves no core dump.
    pub async fn unlock(&self, wrapped: &WrappedKey) -> Result<VolumeKey, KeyError> {
        // It fails only for a value that the kernel does not know.
        let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);

        let wrapping = self.load_as(&wrapped.name, wrapped.wrapping_id).await?;
        wrapped.open(&wrapping).ok_or_else(|| KeyError::Damaged { name: wrapped.name.clone() })
    }

    /// Loads a key, which must have this id.
    pub async fn load_as(&self, name: &KeyName, needed: KeyId) -> Loaded {
        let key = self.load(name).await?;
        match key.public().id() {
            found if found == needed => Ok(key),
            found => Err(KeyError::Wrong { name: name.clone(), found, needed }),
        }
    }

    /// Loads a key.
    pub async fn load(&self, name: &KeyName) -> Loaded {
        let credential = self.credentials.iter().map(|dir| dir.join(format!("spline.key.{name}")));
        for path in Vec::from_iter(credential.chain([self.file(name)])) {
            match limited(read_file(path.clone())).await {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                text => return parsed(name, &path, text),
            }
        }

        let command = self.dir.join("command");
        if !tokio::fs::try_exists(&command).await.unwrap_or(true) {
            return Err(KeyError::Missing { name: name.clone(), path: self.file(name) });
        }
        let answer = Arc::clone(self.answers().entry(name.clone()).or_default());
        let ask = || async {
            let text = limited(run(&command, name)).await;
            let (this, asked) = (self.clone(), name.clone());
            tokio::spawn(async move {
                tokio::time::sleep(ANSWER_KEPT).await;
                this.answers().remove(&asked);
            });
            parsed(name, &command, text)
        };
        answer.get_or_init(ask).await.clone()
    }

    /// Writes a random key to a new file, durably. Its group may read it: the directory decides
    /// which that is. Blocks.
    pub fn create(&self, name: &KeyName) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let text = WrappingKey::generate_text().map_err(io::Error::other)?;

        let path = self.file(name);
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        let mut write = || {
            file.write_all(text.as_bytes())?;
            file.set_permissions(Permissions::from_mode(0o640))?;
            file.sync_all()?;
            path.ancestors().skip(1).take(2).try_for_each(sync_directory)
        };
        write().inspect_err(|_| drop(std::fs::remove_file(&path)))
    }

    fn answers(&self) -> MutexGuard<'_, HashMap<KeyName, Arc<OnceCell<Loaded>>>> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A buffer that never has to grow, which would leave a copy behind.
type Text = Zeroizing<Vec<u8>>;

fn parsed(name: &KeyName, path: &Path, text: io::Result<Text>) -> Loaded {
    let unreadable = |why| KeyError::Unreadable { name: name.clone(), path: path.into(), why };
    let text = text.map_err(|error| unreadable(error.to_string()))?;
    let key = WrappingKey::parse(&text).map(Arc::new);
    let why = "it must be 64 hexadecimal digits, like the output of `openssl rand -hex 32`";
    key.ok_or_else(|| unreadable(why.into()))
}

async fn limited(load: impl Future<Output = io::Result<Text>>) -> io::Result<Text> {
    let late = |_| Err(io::Error::other(format!("there is no answer within {LOAD_LIMIT:?}")));
    tokio::time::timeout(LOAD_LIMIT, load).await.unwrap_or_else(late)
}

async fn read_file(path: PathBuf) -> io::Result<Text> {
    let read = move || {
        let mut text = Text::new(Vec::with_capacity(2 * TEXT_BYTES_MAX));
        File::open(path)?.take(TEXT_BYTES_MAX as u64).read_to_end(&mut text)?;
        Ok(text)
    };
    tokio::task::spawn_blocking(read).await?
}

/// What the command says on standard error is dropped, because it may show the key.
async fn run(command: &Path, name: &KeyName) -> io::Result<Text> {
    let mut command = Command::new(command);
    command.arg(name.to_string()).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.kill_on_drop(true).spawn()?;

    let mut text = Text::new(Vec::with_capacity(2 * TEXT_BYTES_MAX));
    if let Some(output) = child.stdout.take() {
        let mut output = output.take(TEXT_BYTES_MAX as u64);
        let mut has_ended = false;
        // The output need not end with the command: an agent that it has started may keep it open.
        while !has_ended || WrappingKey::parse(&text).is_none() {
            tokio::select! {
                biased;
                count = output.read_buf(&mut *text) => {
                    if count? == 0 {
                        break;
                    }
                }
                status = child.wait(), if !has_ended => {
                    if !status?.success() {
                        break;
                    }
                    has_ended = true;
                }
            }
        }
    }

    match child.wait().await? {
        status if status.success() => Ok(text),
        status => Err(io::Error::other(format!("run the command by hand to see why ({status})"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::write;

    fn command(dir: &Path, script: &str) {
        let path = dir.join("command");
        write(&path, format!("#!/bin/sh\n{script}\n")).expect("writes");
        std::fs::set_permissions(path, Permissions::from_mode(0o755)).expect("changes");
    }

    #[tokio::test]
    async fn a_credential_comes_before_a_file_and_that_before_the_command() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (dir, name) = (dir.path(), "a".parse().expect("a name"));
        let keys = KeyDir { credentials: Some(dir.into()), ..KeyDir::new(dir.into()) };
        let id = |digit| WrappingKey::parse(&[digit; 64]).expect("a key").public().id();
        assert!(matches!(keys.load(&name).await, Err(KeyError::Missing { .. })));

        command(dir, &format!("[ $1 = a ] && echo {}", "1".repeat(64)));
        keys.load_as(&name, id(b'1')).await.expect("of the command");
        write(keys.file(&name), format!("\u{feff}{}\r\n", "A".repeat(64))).expect("writes");
        keys.load_as(&name, id(b'a')).await.expect("of the file");
        write(dir.join("spline.key.a"), [b'3'; 64]).expect("writes");
        keys.load_as(&name, id(b'3')).await.expect("of the credential");

        assert!(matches!(keys.load_as(&name, id(b'1')).await, Err(KeyError::Wrong { .. })));
        assert!(keys.create(&name).is_err(), "no key is replaced");
    }

    #[tokio::test]
    async fn a_command_may_leave_an_agent_running() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (keys, name) = (KeyDir::new(dir.path().into()), "a".parse().expect("a name"));
        // It ends when the directory is deleted.
        let agent = "while [ -e \"$0\" ]; do sleep 0.01; done &";
        command(dir.path(), &format!("{agent}\necho {}", "1".repeat(64)));

        keys.load(&name).await.expect("does not wait for the agent");
    }

    #[tokio::test]
    async fn a_key_in_base64_is_refused_with_a_remedy() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (keys, name) = (KeyDir::new(dir.path().into()), "a".parse().expect("a name"));
        write(keys.file(&name), format!("{}=\n", "Q".repeat(43))).expect("writes");

        let text = keys.load(&name).await.expect_err("has no digits").to_string();
        assert!(text.contains("openssl rand -hex 32"), "{text}");
    }

    #[tokio::test]
    async fn a_bad_answer_is_refused_and_not_shown() {
        let dir = tempfile::tempdir().expect("temporary directory");
        for script in ["echo secret", "echo secret >&2; exit 1", "yes secret"] {
            command(dir.path(), script);
            let name = "a".parse().expect("a name");
            let error = KeyDir::new(dir.path().into()).load(&name).await.expect_err(script);
            let text = error.to_string();
            assert!(text.contains("can not be read") && !text.contains("secret"), "{text}");
        }
    }
}
