//! The service `Alerts`: mutes and webhooks.

use super::routes::Routes;
use crate::ops::alerts;
use crate::ops::leadership::Leadership;
use spline_metadata::record::operations::Webhook;
use spline_metadata::refusal::Refusal;
use spline_rpc::mds as pb;
use std::time::Duration;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .route(pb::alerts::Mute, mute)
        .route(pb::alerts::Unmute, unmute)
        .route(pb::alerts::SetWebhook, set_webhook)
        .route(pb::alerts::RemoveWebhook, remove_webhook)
        .route(pb::alerts::ListWebhooks, list_webhooks)
        .route(pb::alerts::FetchWebhooks, fetch_webhooks)
}

async fn mute(leadership: &Leadership, asked: pb::MuteRequest) -> Result<pb::MuteReply, Refusal> {
    alerts::mute(leadership, asked.id, Duration::from_secs(asked.seconds.into())).await?;
    Ok(pb::MuteReply {})
}

async fn unmute(
    leadership: &Leadership,
    asked: pb::UnmuteRequest,
) -> Result<pb::RemovalReply, Refusal> {
    Ok(pb::RemovalReply { existed: alerts::unmute(&leadership.context, asked.id).await? })
}

async fn set_webhook(leadership: &Leadership, asked: pb::Webhook) -> Result<pb::Webhook, Refusal> {
    let webhook = Webhook { url: asked.url.clone(), format: asked.format.clone() };
    alerts::set_webhook(&leadership.context, asked.name.clone(), webhook).await?;
    Ok(without_secret(asked))
}

async fn remove_webhook(
    leadership: &Leadership,
    asked: pb::RemoveWebhookRequest,
) -> Result<pb::RemovalReply, Refusal> {
    Ok(pb::RemovalReply { existed: alerts::remove_webhook(&leadership.context, asked.name).await? })
}

async fn list_webhooks(
    leadership: &Leadership,
    asked: pb::ListWebhooksRequest,
) -> Result<pb::WebhookList, Refusal> {
    let all = fetch_webhooks(leadership, asked).await?.webhooks;
    Ok(pb::WebhookList { webhooks: all.into_iter().map(without_secret).collect() })
}

async fn fetch_webhooks(
    leadership: &Leadership,
    _: pb::ListWebhooksRequest,
) -> Result<pb::WebhookList, Refusal> {
    let all = leadership.context.meta_log.read(|state| state.operations().webhooks.clone()).await?;
    let message = |(name, Webhook { url, format })| pb::Webhook { name, url, format };
    Ok(pb::WebhookList { webhooks: all.into_iter().map(message).collect() })
}

fn without_secret(webhook: pb::Webhook) -> pb::Webhook {
    pb::Webhook { url: alerts::public_part(&webhook.url).unwrap_or_default(), ..webhook }
}
