//! `spline site …`

use crate::flags::size;
use crate::mds_connection::Caller;
use crate::ui::output::{or_dash, table};
use crate::ui::shell_quoting::quoted;
use anyhow::ensure;
use spline_admin::mirrors::{OwnSite, Site, SiteChanges};
use spline_types::ByteSize;

/// Commands on sites.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum SiteCommand {
    /// Print the command with which another cluster adds this one
    #[command(after_help = "Example:\n  spline site show")]
    Show,
    /// Trust another cluster as a site. It must add this one too
    #[command(
        after_help = "Example:\n  spline site add berlin 192.0.2.7:6721 FINGERPRINT --prefix prod/"
    )]
    Add {
        /// What this cluster calls it
        name: String,
        /// HOST:PORT of its workers, separated by commas
        addresses: String,
        /// That of its authority, as spline site show prints it there
        fingerprint: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// List the sites, and whether they are reached
    #[command(after_help = "Example:\n  spline site ls")]
    Ls,
    /// Change a site. A setting that is not named stays as it is
    #[command(
        group = clap::ArgGroup::new("any").args(["addresses", "fingerprint", "prefix", "pool", "rate"]).required(true).multiple(true),
        after_help = "Example:\n  spline site set berlin --rate 50M"
    )]
    Set {
        /// The site
        name: String,
        /// HOST:PORT of its workers, separated by commas
        #[arg(long)]
        addresses: Option<String>,
        /// Trust only this authority, and forget those that the site has named since
        #[arg(long)]
        fingerprint: Option<String>,
        #[command(flatten)]
        settings: Settings,
    },
    /// Remove a site that has no mirrors
    #[command(after_help = "Example:\n  spline site rm berlin")]
    Rm {
        /// The site
        name: String,
    },
}

/// The flags of `add` and `set`.
#[derive(clap::Args, Debug)]
pub(crate) struct Settings {
    /// Let it create standbys here whose names begin so; '' allows all names. Without this it
    /// creates none
    #[arg(long)]
    prefix: Option<String>,
    /// The pool of those standbys
    #[arg(long)]
    pool: Option<String>,
    /// Most bytes that are sent to it in a second, such as 50M; or none
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
}

fn rate(text: &str) -> Result<u64, String> {
    if text == "none" { Ok(0) } else { Ok(size::total(text)?.0.max(1)) }
}

impl Settings {
    fn with(self, addresses: Option<String>, fingerprint: Option<String>) -> SiteChanges {
        let Self { prefix, pool, rate } = self;
        let addresses =
            addresses.iter().flat_map(|all| all.split(',')).map(str::to_owned).collect();
        SiteChanges { addresses, fingerprint, prefix, pool, rate }
    }
}

/// Executes one command on sites.
///
/// # Errors
/// What the metadata server says, or that it does not answer.
pub(crate) async fn run(command: SiteCommand, caller: &Caller) -> anyhow::Result<()> {
    let (client, output) = (caller.connect().await?, caller.output);
    let print = |site: Site| output.print(&site, |site| list(std::slice::from_ref(site)));
    match command {
        SiteCommand::Show => {
            let own = client.own_site().await?;
            ensure!(own.problem.is_empty(), "other sites can not reach this one: {}", own.problem);
            output.print(&own, instructions)
        }
        SiteCommand::Ls => output.print(&client.sites().await?, |sites| list(sites)),
        SiteCommand::Add { name, addresses, fingerprint, settings } => {
            print(client.add_site(&name, &settings.with(Some(addresses), Some(fingerprint))).await?)
        }
        SiteCommand::Set { name, addresses, fingerprint, settings } => {
            print(client.set_site(&name, &settings.with(addresses, fingerprint)).await?)
        }
        SiteCommand::Rm { name } => output.removal("site", &name, client.remove_site(&name).await?),
    }
}

fn instructions(own: &OwnSite) -> String {
    format!(
        "At the other site, run this with a NAME for this one. Add --prefix there if it is to keep \
         standbys.\n\n  sudo spline site add NAME {} {}",
        quoted(&own.addresses.join(",")),
        own.fingerprint
    )
}

fn list(sites: &[Site]) -> String {
    if sites.is_empty() {
        return "no sites; to pair two clusters, run on each: spline site show".into();
    }

    let row = |site: &Site| {
        let state = match (site.connected, site.problem.is_empty()) {
            (true, _) => "connected",
            (false, true) => "connecting",
            (false, false) => "not reached",
        };
        vec![
            site.name.clone(),
            site.addresses.join(","),
            site.fingerprint.clone(),
            site.prefix.as_ref().map_or("-".to_owned(), |prefix| format!("{prefix}*")),
            or_dash(&site.pool),
            if site.rate_bytes > 0 {
                format!("{}/s", ByteSize(site.rate_bytes))
            } else {
                "-".into()
            },
            site.mirrors.to_string(),
            state.to_owned(),
        ]
    };
    let titles =
        ["site", "addresses", "fingerprint", "standbys", "pool", "rate", "mirrors", "state"];
    let mut text = table(&titles, &[5, 6], sites.iter().map(row)).trim_end().to_owned();
    for site in sites.iter().filter(|site| !site.problem.is_empty()) {
        text += &format!("\n\n{}: {}", site.name, site.problem);
    }
    text
}
