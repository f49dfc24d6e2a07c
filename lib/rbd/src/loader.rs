//! Loads librbd once, and keeps it: it can not be unloaded.
#![allow(unsafe_code)]

use crate::ffi::Functions;
use libloading::os::unix::{Library, RTLD_LOCAL, RTLD_NOW};
use std::mem::ManuallyDrop;
use std::sync::OnceLock;

/// The name of the library in every distribution.
const LIBRBD: &str = "librbd.so.1";

static FUNCTIONS: OnceLock<Functions> = OnceLock::new();

/// The library can not be used.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{library} can not be loaded, install the package librbd1: error={why}")]
pub struct NotLoaded {
    library: &'static str,
    why: String,
}

/// The functions of the library. If it is missing, the next call looks for it again.
///
/// # Errors
/// Why it can not be used, and which package is missing.
pub(crate) fn functions() -> Result<&'static Functions, NotLoaded> {
    match FUNCTIONS.get() {
        Some(functions) => Ok(functions),
        None => load(LIBRBD).map(|functions| FUNCTIONS.get_or_init(|| functions)),
    }
}

fn load(library: &'static str) -> Result<Functions, NotLoaded> {
    let failed = |error: libloading::Error| NotLoaded { library, why: error.to_string() };
    // Its symbols stay local, so that its OpenSSL and C++ runtime do not meet others in this
    // process.
    // SAFETY: the initialisers of librbd have no conditions.
    let opened = unsafe { Library::open(Some(library), RTLD_NOW | RTLD_LOCAL) }.map_err(failed)?;
    let opened: ManuallyDrop<libloading::Library> = ManuallyDrop::new(opened.into());
    // SAFETY: it is librbd, and never unloaded.
    unsafe { Functions::find(&opened) }.map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_library_is_named_with_its_package() {
        let missing = load("librbd.so.0").err().expect("there is none");
        assert!(
            missing.to_string().contains("librbd.so.0") && missing.to_string().contains("librbd1"),
            "{missing}"
        );
        assert!(load("libc.so.6").is_err(), "it has none of the functions");
    }
}
