//! Finds the shell scripts that set up the control plane and the nodes.

/// The path of the script with this name.
pub(super) fn path(name: &str) -> String {
    format!("{}/src/kubernetes/scripts/{name}", env!("CARGO_MANIFEST_DIR"))
}
