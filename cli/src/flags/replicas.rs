//! What every command says that sets the number of replicas.

use crate::ui::output::Output;

/// Warns of two replicas, which are less available than one.
pub(crate) fn warn_of_two(replicas: Option<u32>, output: Output) {
    if replicas == Some(2) {
        output.warn(
            "with two replicas a quorum needs both: guests wait while either disk is away, and \
             after its loss until spline cluster salvage; three replicas go on without one",
        );
    }
}
