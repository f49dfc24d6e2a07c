//! The shell scripts for guests, each with a common beginning.

const SHARED: &str = include_str!("scripts/shared.sh");

/// `body`, preceded by the settings that it needs, such as `[("port", "10809")]`.
pub(crate) fn script(settings: &[(&str, String)], body: &str) -> String {
    let settings: String =
        settings.iter().map(|(name, value)| format!("{name}='{value}'\n")).collect();
    format!("{settings}{SHARED}\n{body}")
}
