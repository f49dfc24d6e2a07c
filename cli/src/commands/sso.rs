//! `spline sso …`: the provider of OpenID Connect, by which people log in to the console.

use crate::mds_connection::Caller;
use crate::ui::exit_status::Refusal;
use crate::ui::output::{list, pairs};
use anyhow::{Context, ensure};
use spline_admin::logins::LoginProvider;
use spline_process::config::path;
use spline_process::text_decoder;
use std::path::PathBuf;

/// Commands on the login provider.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum SsoCommand {
    /// Set the provider, and the roles of its groups. Replaces all earlier settings, and ends the
    /// logins that were made with them. Tokens and spline console keep working
    #[command(after_help = "Example:\n  \
                            spline sso set https://id.example.com --client-id spline \\\n    \
                            --secret-file secret --console-url https://host1:6780/ \\\n    \
                            --admin storage-team --viewer staff")]
    Set(Box<SetFlags>),
    /// Show the provider, without the secret
    #[command(alias = "ls", after_help = "Example:\n  spline sso show")]
    Show,
    /// Remove the provider, and end its logins
    #[command(after_help = "Example:\n  spline sso rm")]
    Rm,
}

/// The provider to set.
#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("groups").required(true).multiple(true))]
pub(crate) struct SetFlags {
    /// The provider's URL, as it stands in its ID tokens
    issuer: String,
    /// The id under which the provider knows the console
    #[arg(long, value_name = "ID")]
    client_id: String,
    /// A file with the client's secret. A public client has none
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    secret_file: Option<PathBuf>,
    /// The address of the console, exactly as the provider has it as the redirect URI
    #[arg(long, value_name = "URL")]
    console_url: String,
    /// A group whose members are admins; may be repeated
    #[arg(long, value_name = "GROUP", group = "groups")]
    admin: Vec<String>,
    /// A group whose members are operators; may be repeated
    #[arg(long, value_name = "GROUP", group = "groups")]
    operator: Vec<String>,
    /// A group whose members are viewers; may be repeated
    #[arg(long, value_name = "GROUP", group = "groups")]
    viewer: Vec<String>,
    /// The claim of the ID token that lists a person's groups
    #[arg(long, value_name = "NAME", default_value = "groups")]
    groups_claim: String,
    /// What to ask for besides openid, separated by commas
    #[arg(
        long = "scope",
        value_name = "SCOPE",
        value_delimiter = ',',
        default_value = "email,profile,groups"
    )]
    scopes: Vec<String>,
}

/// Executes one command on the login provider.
///
/// # Errors
/// What the metadata server says, or that it does not answer.
pub(crate) async fn run(command: SsoCommand, caller: &Caller) -> anyhow::Result<()> {
    let (client, output) = (caller.connect().await?, caller.output);
    match command {
        SsoCommand::Set(flags) => {
            let secret = flags.secret()?;
            output.print(&client.set_login_provider(flags.provider(), secret).await?, describe)
        }
        SsoCommand::Show => {
            let none = "there is no login provider, see spline sso set --help";
            let provider = client.login_provider().await?.ok_or(Refusal::NotFound(none.into()))?;
            output.print(&provider, describe)
        }
        SsoCommand::Rm => {
            output.removal("the login", "provider", client.remove_login_provider().await?)
        }
    }
}

impl SetFlags {
    fn secret(&self) -> anyhow::Result<String> {
        let Some(path) = &self.secret_file else { return Ok(String::new()) };
        let shown = path.display();
        let text =
            text_decoder::read(path).with_context(|| format!("can not read path={shown}"))?;
        ensure!(
            text.trim().lines().count() == 1,
            "write only the secret, in one line: path={shown}"
        );
        Ok(text.trim().to_owned())
    }

    fn provider(self) -> LoginProvider {
        // Of two roles for a group, the higher one stays.
        let roles = [(self.viewer, "viewer"), (self.operator, "operator"), (self.admin, "admin")];
        let roles = roles.into_iter().flat_map(|(groups, role)| {
            groups.into_iter().map(move |group| (group, role.to_owned()))
        });
        LoginProvider {
            issuer: self.issuer,
            client_id: self.client_id,
            console_url: self.console_url,
            groups_claim: self.groups_claim,
            scopes: self.scopes,
            roles: roles.collect(),
        }
    }
}

fn describe(provider: &LoginProvider) -> String {
    let mut rows = vec![
        ("issuer", provider.issuer.clone()),
        ("client id", provider.client_id.clone()),
        ("console", provider.console_url.clone()),
        ("scopes", list(&provider.scopes)),
        ("groups claim", provider.groups_claim.clone()),
    ];
    rows.extend(provider.roles.iter().map(|(group, role)| (role.as_str(), group.clone())));
    pairs(&rows)
}
