//! Changes the row of the metadata that has mutes, webhooks, the login provider and group
//! schedules.

use crate::ops::context::Context;
use spline_metadata::command::Command;
use spline_metadata::command::operations::OperationsCommand;
use spline_metadata::refusal::Refusal;

/// Logs a change. `what` names it in a refusal.
pub(crate) async fn log(
    context: &Context,
    what: &str,
    command: OperationsCommand,
) -> Result<(), Refusal> {
    context.may_decide().await?;
    context.meta_log.read(|state| state.require_operations(what)).await??;
    context.meta_log.propose(Command::Operations(command)).await.map(drop)
}
