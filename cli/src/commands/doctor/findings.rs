//! What the checks have found, and how it is shown.

use serde::Serialize;

/// How bad a finding is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    Ok,
    /// The check could not be made.
    Unknown,
    /// It works, but slowly or at a risk.
    Warning,
    Problem,
}

/// The result of one check.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) verdict: Verdict,
    pub(super) text: String,
    remedy: Option<String>,
}

impl Finding {
    pub(super) fn ok(text: impl Into<String>) -> Self {
        Self { verdict: Verdict::Ok, text: text.into(), remedy: None }
    }

    pub(super) fn warning(text: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { verdict: Verdict::Warning, text: text.into(), remedy: Some(remedy.into()) }
    }

    pub(super) fn problem(text: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { verdict: Verdict::Problem, ..Self::warning(text, remedy) }
    }
}

#[derive(Serialize)]
struct Entry {
    check: &'static str,
    #[serde(flatten)]
    finding: Finding,
}

/// All findings, in the order of the checks.
#[derive(Default, Serialize)]
pub(super) struct Findings(Vec<Entry>);

impl Findings {
    /// An error says why the check could not be made.
    pub(super) fn add(&mut self, check: &'static str, found: anyhow::Result<Finding>) {
        let finding = found.unwrap_or_else(|error| Finding {
            verdict: Verdict::Unknown,
            text: format!("{error:#}"),
            remedy: None,
        });
        self.0.push(Entry { check, finding });
    }

    pub(super) fn problems(&self) -> usize {
        self.0.iter().filter(|entry| entry.finding.verdict == Verdict::Problem).count()
    }

    pub(super) fn describe(&self) -> String {
        let lines = |Entry { check, finding }: &Entry| {
            let verdict = match finding.verdict {
                Verdict::Ok => "ok",
                Verdict::Unknown => "unknown",
                Verdict::Warning => "WARNING",
                Verdict::Problem => "PROBLEM",
            };
            let remedy = finding.remedy.iter().map(|remedy| format!("{:22}-> {remedy}\n", ""));
            format!("{verdict:9}{check:13}{}\n{}", finding.text, String::from_iter(remedy))
        };
        self.0.iter().map(lines).collect()
    }
}
