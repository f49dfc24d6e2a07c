//! Sends a text to a webhook, in a form that Slack, Mattermost or ntfy take.
//!
//! Called by the agent, and by `spline webhook add` for its test. The path of a URL is a secret, so
//! no error has it.

use anyhow::{Context, anyhow, ensure};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, Url, redirect};
use std::time::Duration;

const REQUEST_LIMIT: Duration = Duration::from_secs(10);

/// Where messages go.
#[derive(Clone, PartialEq, Eq)]
pub struct Webhook {
    /// With `http://` or `https://`.
    pub url: String,
    /// `json`, or else the body is the text.
    pub format: String,
}

impl Webhook {
    /// Sends one message.
    ///
    /// # Errors
    /// Why it has not arrived.
    pub async fn send(&self, text: &str) -> anyhow::Result<()> {
        let url = Url::parse(&self.url).ok().filter(|it| ["http", "https"].contains(&it.scheme()));
        let url = url.context("a webhook needs a URL with http:// or https://")?;
        let client = Client::builder().user_agent("spline").timeout(REQUEST_LIMIT);
        // Without TLS the host needs no CAs.
        let client = if url.scheme() == "http" { client.tls_certs_only([]) } else { client };
        let client = client.redirect(redirect::Policy::none()).build().map_err(without_url)?;

        let (kind, body) = match &*self.format {
            "json" => ("application/json", serde_json::json!({ "text": inert(text) }).to_string()),
            _ => ("text/plain; charset=utf-8", text.to_owned()),
        };
        let answer = client.post(url).header(CONTENT_TYPE, kind).body(body).send().await;
        let status = answer.map_err(without_url)?.status();
        ensure!(status.is_success(), "it has answered {status}");
        Ok(())
    }
}

/// Users choose the names in a warning, which must neither become links nor call a channel.
fn inert(text: &str) -> String {
    let mut safe = String::new();
    for letter in text.chars() {
        match letter {
            '&' => safe += "&amp;",
            '<' => safe += "&lt;",
            '>' => safe += "&gt;",
            // Within a word it is part of a name, and calls nobody.
            '@' if !safe.ends_with(char::is_alphanumeric) => safe += "@\u{200b}",
            '(' if safe.ends_with(']') => safe += " (",
            _ => safe.push(letter),
        }
    }
    safe
}

/// reqwest has the reason in the last of its causes.
fn without_url(error: reqwest::Error) -> anyhow::Error {
    anyhow!("{}", anyhow::Error::from(error.without_url()).root_cause())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_text() {
        let safe = inert("<!channel> @all [a](b) vm@daily");
        assert_eq!(safe, "&lt;!channel&gt; @\u{200b}all [a] (b) vm@daily");
    }
}
