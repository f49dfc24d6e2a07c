//! Logins to the console by a provider of OpenID Connect. A person's groups decide the role.
//!
//! Called by [`crate::service`]. Must never know: generated types.

use crate::ops::context::Context;
use crate::ops::{audit, operations_row, tokens};
use spline_metadata::command::operations::OperationsCommand;
use spline_metadata::operations::PROVIDER_LOGIN;
use spline_metadata::record::operations::LoginProvider;
use spline_metadata::refusal::Refusal;
use spline_oidc::{Callback, Error, Person, Registration};
use spline_trust::{TokenHash, TokenRole};

/// Most bytes of all settings of a provider.
const PROVIDER_BYTES_MAX: usize = 16 << 10;
/// Most letters of a person's name in tokens and in the audit log: those of a mail address.
const NAME_CHARS_MAX: usize = 254;
/// The roles that groups may have, the highest first.
const ROLES: [TokenRole; 3] = [TokenRole::Admin, TokenRole::Operator, TokenRole::Viewer];

/// Stores a provider, if it answers.
///
/// # Errors
/// `Invalid`; `Precondition` if it does not answer.
pub(crate) async fn set_provider(
    context: &Context,
    provider: LoginProvider,
) -> Result<(), Refusal> {
    if serde_json::to_vec(&provider).is_ok_and(|bytes| bytes.len() > PROVIDER_BYTES_MAX) {
        let why = format!("the provider's settings are too long: limit={PROVIDER_BYTES_MAX}");
        return Err(Refusal::invalid(why));
    }
    if provider.client_id.is_empty() || provider.groups_claim.is_empty() {
        return Err(Refusal::invalid("the client id and the claim of groups must not be empty"));
    }
    if provider.roles.is_empty() || provider.roles.values().any(|role| !ROLES.contains(role)) {
        return Err(Refusal::invalid("give at least one group a role: viewer, operator or admin"));
    }

    context.meta_log.read(|state| state.require_operations("a login provider")).await??;
    registration(&provider).login_url("").await.map_err(refusal)?;
    let command = OperationsCommand::LoginProvider(Some(provider.into()));
    operations_row::log(context, "a login provider", command).await
}

/// Removes the provider. Returns whether there was one.
pub(crate) async fn remove_provider(context: &Context) -> Result<bool, Refusal> {
    if context.meta_log.read(|state| state.operations().login_provider.is_none()).await? {
        return Ok(false);
    }
    let command = OperationsCommand::LoginProvider(None);
    operations_row::log(context, "a login provider", command).await.map(|()| true)
}

/// # Errors
/// `NotFound`.
pub(crate) async fn provider(context: &Context) -> Result<LoginProvider, Refusal> {
    let stored = context.meta_log.read(|state| state.operations().login_provider.clone()).await?;
    stored
        .ok_or_else(|| Refusal::not_found("there is no login provider, see spline sso set --help"))
}

/// Where a browser must go to log in.
pub(crate) async fn begin(context: &Context, verifier: &str) -> Result<String, Refusal> {
    registration(&provider(context).await?).login_url(verifier).await.map_err(refusal)
}

/// Stores the token of a login, if the provider vouches for a person with a role.
///
/// # Errors
/// `Denied`; `Precondition` if the provider does not answer.
pub(crate) async fn finish(
    context: &Context,
    callback: Callback<'_>,
    hash: TokenHash,
) -> Result<(), Refusal> {
    let asked = provider(context).await?;
    let person = registration(&asked).identify(callback).await.map_err(refusal)?;
    let letters = person.name.chars().filter(|it| !it.is_control()).take(NAME_CHARS_MAX);
    let name = format!("{PROVIDER_LOGIN}{}", String::from_iter(letters));

    let log_in = async {
        // An admin may have taken a role away while the provider was asked.
        if provider(context).await? != asked {
            return Err(Refusal::denied("the login provider was changed, log in again"));
        }
        tokens::add_login(context, hash, name.clone(), role_of(&person, &asked)?).await
    };
    audit::unasked(context, &name, "token.login", &[], log_in).await
}

fn role_of(person: &Person, provider: &LoginProvider) -> Result<TokenRole, Refusal> {
    let has = |role: &_| person.groups.iter().any(|group| provider.roles.get(group) == Some(role));
    ROLES.into_iter().find(has).ok_or_else(|| {
        Refusal::denied(format!(
            "none of your groups has a role in this cluster, ask its administrator: claim={} \
             groups={}",
            provider.groups_claim,
            person.groups.len()
        ))
    })
}

fn registration(provider: &LoginProvider) -> Registration {
    let LoginProvider {
        issuer, client_id, client_secret, console_url, groups_claim, scopes, ..
    } = provider.clone();
    Registration {
        issuer,
        client_id,
        client_secret,
        redirect_url: console_url,
        scopes,
        groups_claim,
    }
}

/// Not `Unavailable`, which would make the caller look for another leader.
fn refusal(error: Error) -> Refusal {
    let text = error.to_string().replace(char::is_control, " ");
    match error {
        Error::Setting(_) => Refusal::invalid(text),
        Error::Provider(_) => Refusal::precondition(text),
        Error::Refused(_) => Refusal::denied(text),
    }
}
