//! A system that the benchmark does not start, as `--peer` names it. Pure.

use crate::fio::Job;
use anyhow::ensure;
use std::str::FromStr;

/// Stands for the number of a volume, from 1 on.
const VOLUME: &str = "{volume}";

/// A system that runs already, and the arguments with which fio reaches its volumes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FioPeer {
    pub(super) name: String,
    arguments: Vec<String>,
}

impl FromStr for FioPeer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('=').filter(|(name, rest)| {
            !name.is_empty() && !name.starts_with('-') && rest.starts_with('-')
        });
        let (name, arguments) = parts.ok_or(
            "write a name and fio's arguments, such as 'Disk=--ioengine=libaio --direct=1 \
             --filename=/dev/sdx'",
        )?;
        Ok(Self {
            name: name.into(),
            arguments: arguments.split_whitespace().map(String::from).collect(),
        })
    }
}

impl FioPeer {
    /// A job for each of so many volumes.
    pub(super) fn jobs(&self, volumes: usize) -> anyhow::Result<Vec<Job>> {
        ensure!(
            volumes == 1 || self.arguments.iter().any(|argument| argument.contains(VOLUME)),
            "the peer has only one volume; put {VOLUME} into its arguments, or add --workload '1 \
             volume': peer={} volumes={volumes}",
            self.name
        );

        let job = |number: usize| {
            let number = number.to_string();
            Job(self.arguments.iter().map(|argument| argument.replace(VOLUME, &number)).collect())
        };
        Ok((1..=volumes).map(job).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_a_name_and_arguments() {
        let peer = FioPeer {
            name: "A b".into(),
            arguments: vec!["--ioengine=null".into(), "--thread".into()],
        };
        assert_eq!("A b=--ioengine=null  --thread".parse(), Ok(peer));
        for wrong in ["A", "A=", "=--thread", "--ioengine=null"] {
            assert!(wrong.parse::<FioPeer>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn several_volumes_need_the_placeholder() {
        let jobs = |text: &str| text.parse::<FioPeer>().expect("parses").jobs(2).ok();
        let expected = ["--inode=1", "--inode=2"].map(|argument| Job(vec![argument.into()]));

        assert_eq!(jobs("A=--inode={volume}"), Some(expected.to_vec()));
        assert_eq!(jobs("A=--inode=1"), None);
    }
}
