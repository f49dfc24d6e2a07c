//! What a check has found.

use std::fmt::Display;

const PROBLEMS_MAX: usize = 100;

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CheckReport {
    /// Of all types, with orphans.
    pub inodes: u64,
    /// With the root.
    pub directories: u64,
    /// Of the blocks that files have.
    pub data_bytes: u64,
    /// The bytes of files that only the store of a tier has.
    pub cold_bytes: u64,
    /// 0 if the file system is whole.
    pub problem_count: u64,
    /// The first hundred.
    pub problems: Vec<String>,
}

impl CheckReport {
    pub(super) fn add(&mut self, problem: impl Display) {
        self.problem_count += 1;
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(problem.to_string());
        }
    }
}
