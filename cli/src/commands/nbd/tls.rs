//! `spline nbd client …` and `spline nbd certify`: who may use this host's exports over TLS.
//!
//! Called by `nbd`. It only changes files, and needs no cluster. Must not know: TLS, the syntax of
//! the access file.

mod files;

use crate::ui::exit_status::Refusal;
use crate::ui::output::{self, Output, list};
use anyhow::bail;
use clap::{Args, Subcommand};
use files::ConfigDir;
use serde::Serialize;
use spline_nbds::access::{Access, ClientName, Grant, Pattern};
use spline_nbds::keys;
use spline_process::config::path;
use std::path::PathBuf;

/// Commands on the clients of `spline-nbds`.
#[derive(Subcommand, Debug)]
pub(crate) enum ClientCommand {
    /// Make a client's key and certificate, and grant it volumes. The first one also makes the
    /// authority and this host's certificate
    #[command(after_help = "Example:\n  spline nbd client add web1 --write 'web1-*' --read golden")]
    Add(Add),
    /// List the clients and their rights. Fails if the access file has a mistake
    #[command(after_help = "Example:\n  spline nbd client ls")]
    Ls(ConfigDir),
    /// Remove a client. Its connections to this host end within a second, and its key is never
    /// accepted again
    #[command(after_help = "Example:\n  spline nbd client rm web1")]
    Rm {
        /// The client
        name: ClientName,
        /// Where the files are.
        #[command(flatten)]
        dir: ConfigDir,
    },
}

/// A new client.
#[derive(Args, Debug)]
pub(crate) struct Add {
    /// Its name in the access file and the journal
    name: ClientName,
    /// A volume that it may read and write; a final * stands for any rest. May be repeated
    #[arg(long, value_name = "VOLUME")]
    write: Vec<Pattern>,
    /// A volume that it may only read; a final * stands for any rest. May be repeated
    #[arg(long, value_name = "VOLUME")]
    read: Vec<Pattern>,
    /// New directory for its files (default: its name)
    #[arg(long, value_name = "DIR", value_parser = path::parser())]
    out: Option<PathBuf>,
    #[command(flatten)]
    dir: ConfigDir,
}

/// A new certificate of a server.
#[derive(Args, Debug)]
pub(crate) struct Certify {
    /// All names and addresses by which clients reach the server (default: those of this host)
    #[arg(value_name = "NAME", value_parser = keys::server_name)]
    names: Vec<String>,
    /// Write a new file for another host, instead of replacing this host's
    #[arg(long, requires = "names", value_name = "FILE", value_parser = path::parser())]
    out: Option<PathBuf>,
    #[command(flatten)]
    dir: ConfigDir,
}

/// An entry of `client ls`, and what `client rm` prints.
#[derive(Serialize)]
struct Client {
    client: ClientName,
    #[serde(flatten)]
    grant: Grant,
}

/// What `client add` prints.
#[derive(Serialize)]
struct AddReport {
    #[serde(flatten)]
    client: Client,
    dir: PathBuf,
    /// This host's certificate, if it was made now.
    server: Option<ServerCertificate>,
}

/// What `certify` prints.
#[derive(Serialize)]
struct ServerCertificate {
    names: Vec<String>,
    file: PathBuf,
}

impl ServerCertificate {
    fn line(&self) -> String {
        format!("server certified: names={} file={}\n", self.names.join(","), self.file.display())
    }
}

/// Executes one command on clients.
///
/// # Errors
/// If the client exists already or does not exist, or a file can not be used.
pub(crate) fn client(command: ClientCommand, output: Output) -> anyhow::Result<()> {
    match command {
        ClientCommand::Add(args) => {
            output.print(&add(args, output)?, |AddReport { client, dir, server }| {
                let server = server.as_ref().map(ServerCertificate::line).unwrap_or_default();
                format!(
                    "{server}client added, move its directory to it: client={} dir={}",
                    client.client,
                    dir.display()
                )
            })
        }
        ClientCommand::Ls(dir) => {
            let clients = Access::load(&dir.access())?.clients().clone();
            let clients: Vec<_> =
                clients.into_iter().map(|(client, grant)| Client { client, grant }).collect();
            output.print(&clients, |clients| {
                output::table(
                    &["client", "write", "read", "certificate"],
                    &[],
                    clients.iter().map(row),
                )
            })
        }
        ClientCommand::Rm { name, dir } => output.print(&remove(name, &dir)?, |removed| {
            format!("client removed: client={}", removed.client)
        }),
    }
}

/// Makes the key and the certificate of a server.
///
/// # Errors
/// If the authority is on another host, or a file can not be used.
pub(crate) fn certify(Certify { names, out, dir }: Certify, output: Output) -> anyhow::Result<()> {
    let _lock = dir.lock()?;
    let names = if names.is_empty() { keys::own_names()? } else { names };
    let pem = dir.authority()?.server(&names)?;
    match &out {
        Some(file) => files::create(file, &pem, files::SECRET)?,
        None => files::replace(&dir.server(), &pem, files::SECRET)?,
    }
    output.print(
        &ServerCertificate { names, file: out.unwrap_or_else(|| dir.server()) },
        ServerCertificate::line,
    )
}

fn add(Add { name, write, read, out, dir }: Add, output: Output) -> anyhow::Result<AddReport> {
    let _lock = dir.lock()?;
    let access = Access::load(&dir.access())?;

    // Somebody may have written the section first.
    let mut grant = access.clients().get(&name).cloned().unwrap_or_default();
    if grant.certificate.is_some() {
        bail!(Refusal::Differs(format!(
            "client exists, edit its rights in {}, or remove it first for a new key: client={name}",
            dir.access().display()
        )));
    }

    let authority = dir.authority()?;
    let keys = authority.client(&name)?;
    grant.certificate = Some(keys.fingerprint);
    grant.write.extend(write);
    grant.read.extend(read);
    let access = access.with(&name, &grant)?;

    let out = std::path::absolute(out.unwrap_or_else(|| name.to_string().into()))?;
    files::create_dir(&out, &keys.files)?;

    let mut server = None;
    if !dir.server().exists() {
        let names = keys::own_names()?;
        files::replace(&dir.server(), &authority.server(&names)?, files::SECRET)?;
        server = Some(ServerCertificate { names, file: dir.server() });
    }

    // Last, so that a command that fails grants nothing.
    files::replace(&dir.access(), access.text(), files::PUBLIC)?;
    if grant.write.is_empty() && grant.read.is_empty() {
        output.warn(&format!(
            "the client has no volumes yet, name them in {}",
            dir.access().display()
        ));
    }
    Ok(AddReport { client: Client { client: name, grant }, dir: out, server })
}

fn remove(client: ClientName, dir: &ConfigDir) -> anyhow::Result<Client> {
    let _lock = dir.lock()?;
    let access = Access::load(&dir.access())?;
    let Some(grant) = access.clients().get(&client).cloned() else {
        bail!(Refusal::NotFound(format!(
            "no such client, see `spline nbd client ls`: client={client}"
        )));
    };
    files::replace(&dir.access(), access.without(&client)?.text(), files::PUBLIC)?;
    Ok(Client { client, grant })
}

fn row(Client { client, grant }: &Client) -> Vec<String> {
    let certificate = grant.certificate.as_ref().map_or("none".into(), ToString::to_string);
    vec![client.to_string(), list(&grant.write), list(&grant.read), format!("{certificate:.16}")]
}
