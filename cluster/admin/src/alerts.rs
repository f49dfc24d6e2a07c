//! The calls on mutes and webhooks.

use crate::MdsClient;
use crate::error::Result;
use crate::message_macro::{plain_list, plain_message};
use spline_rpc::mds as pb;

plain_message! { Webhook { name: String, url: String, format: String } }

impl MdsClient {
    /// Hides a cause, or all causes of a kind.
    pub async fn mute(&self, id: String, seconds: u32) -> Result<()> {
        self.ensure(pb::alerts::Mute, pb::MuteRequest { id, seconds }).await.map(drop)
    }

    /// Ends a mute. Returns whether there was one.
    pub async fn unmute(&self, id: String) -> Result<bool> {
        Ok(self.ensure(pb::alerts::Unmute, pb::UnmuteRequest { id }).await?.existed)
    }

    /// Adds or replaces a webhook. Returns it without the secret part of its URL.
    pub async fn set_webhook(&self, Webhook { name, url, format }: Webhook) -> Result<Webhook> {
        Ok(self.ensure(pb::alerts::SetWebhook, pb::Webhook { name, url, format }).await?.into())
    }

    /// Removes a webhook. Returns whether there was one.
    pub async fn remove_webhook(&self, name: String) -> Result<bool> {
        let asked = self.ensure(pb::alerts::RemoveWebhook, pb::RemoveWebhookRequest { name });
        Ok(asked.await?.existed)
    }

    /// The webhooks, without the secret parts of their URLs.
    pub async fn webhooks(&self) -> Result<Vec<Webhook>> {
        let asked = self.query(pb::alerts::ListWebhooks, pb::ListWebhooksRequest {});
        Ok(plain_list(asked.await?.webhooks))
    }
}
