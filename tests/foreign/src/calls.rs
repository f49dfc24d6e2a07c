//! Calls about the volumes and hosts of others. `calls.txt` has the cases.

use crate::{HIDDEN, Target};
use prost::Message;
use prost::bytes::Bytes;
use prost_reflect::{DescriptorPool, DynamicMessage};
use spline_rpc::raw_message;
use std::sync::LazyLock;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// The beginning of the names of the metadata server's calls.
pub const PACKAGE: &str = "spline.mds.v1.";

static MESSAGES: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let descriptors = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors"));
    DescriptorPool::decode(&descriptors[..]).expect("the build has made them")
});

/// With which rights the intruder's host calls.
#[derive(Clone, Debug)]
pub enum Sender {
    /// Its own.
    Host,
    /// Those of this operator's token of its tenant.
    Operator(String),
    /// Those of this signer's token of its tenant.
    Signer(String),
}

/// What the words in capitals stand for.
#[derive(Clone, Debug, Default)]
pub struct Scene {
    /// `NAME`, `ID`, `EPOCH` and `ERA`.
    pub theirs: Target,
    /// The same with `OUR_`.
    pub ours: Target,
    /// `BACKUP`: the id of a foreign one.
    pub backup: String,
    /// `TASK`: likewise.
    pub task: u64,
    /// `HASH`: that of a foreign token.
    pub token_hash: String,
}

/// One request, and its answer.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    /// Without [`PACKAGE`].
    pub call: &'static str,
    senders: &'static str,
    outcome: &'static str,
    request: &'static str,
}

/// All cases.
///
/// # Panics
/// If a line is malformed.
pub fn cases() -> Vec<Case> {
    let case = |line: &'static str| {
        let mut rest = line;
        let [call, senders, outcome] = [(); 3].map(|()| {
            let (word, after) = rest.split_once(' ').unwrap_or((rest, ""));
            rest = after.trim_start();
            word
        });
        assert!(["denied", "private", "missing", "blind"].contains(&outcome), "{line}");
        Case { call, senders, outcome, request: rest }
    };

    let lines = include_str!("calls.txt").lines();
    lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(case).collect()
}

/// Makes a call, and returns its answer.
///
/// # Errors
/// The server's refusal, or why it was not reached.
pub async fn send(
    mds: &Channel,
    sender: &Sender,
    call: &str,
    message: Bytes,
) -> Result<Bytes, Status> {
    let mut request = Request::new(message);
    if let Sender::Operator(token) | Sender::Signer(token) = sender {
        let token = token.parse().map_err(|_| Status::internal("not a token"))?;
        request.metadata_mut().insert("spline-token", token);
    }

    let answer = raw_message::send(mds.clone(), &format!("{PACKAGE}{call}"), request).await?;
    Ok(answer.into_inner().message().await?.unwrap_or_default())
}

impl Case {
    /// Whether this sender may make the call at all.
    pub fn is_for(&self, sender: &Sender) -> bool {
        self.senders.contains(match sender {
            Sender::Host => 'h',
            Sender::Operator(_) => 'o',
            Sender::Signer(_) => 's',
        })
    }

    /// Whether the request names the foreign volume.
    pub fn names_volume(&self) -> bool {
        ["\"NAME", " ID"].iter().any(|word| self.request.contains(word))
    }

    /// The code of the refusal that this sender must get; `None` if any answer will do.
    pub fn refusal(&self, sender: &Sender, scene: &Scene) -> Option<Code> {
        match self.outcome {
            _ if !self.is_for(sender) => Some(Code::PermissionDenied),
            "private" if scene.theirs.name.starts_with("public/") => None,
            "denied" | "private" => Some(Code::PermissionDenied),
            "missing" => Some(Code::NotFound),
            _ => None,
        }
    }

    /// The request as text.
    pub fn text(&self, scene: &Scene) -> String {
        let mut text = self.request.to_owned();
        for (own, Target { name, id, epoch, era }) in [("OUR_", &scene.ours), ("", &scene.theirs)] {
            for (word, number) in [("ID", id), ("EPOCH", epoch), ("ERA", era)] {
                text = text.replace(&format!(" {own}{word}"), &format!(" {number}"));
            }
            text = text.replace(&format!("{own}NAME"), name);
        }

        let text = text.replace("BACKUP", &scene.backup).replace("HASH", &scene.token_hash);
        text.replace("TASK", &scene.task.to_string())
    }

    /// The request.
    ///
    /// # Panics
    /// If there is no such call, or the text does not fit it.
    pub fn message(&self, scene: &Scene) -> Bytes {
        let (service, method) = self.call.split_once('/').expect(self.call);
        let service =
            MESSAGES.get_service_by_name(&format!("{PACKAGE}{service}")).expect(self.call);
        let method = service.methods().find(|it| it.name() == method).expect(self.call);

        let text = self.text(scene);
        DynamicMessage::parse_text_format(method.input(), &text)
            .expect(&text)
            .encode_to_vec()
            .into()
    }

    /// Whether an answer has a foreign name, other than one that the request had.
    pub fn reveals(&self, scene: &Scene, answer: &Result<Bytes, Status>) -> bool {
        let said = match answer {
            Ok(message) => String::from_utf8_lossy(message).into_owned(),
            Err(refusal) => {
                let asked = self.text(scene);
                let words = asked.split(['"', '@', ' ', '=']).filter(|word| word.contains(HIDDEN));
                words.fold(refusal.message().to_owned(), |said, word| said.replace(word, ""))
            }
        };
        said.contains(HIDDEN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_rpc::required_roles::RIGHTS;
    use std::collections::BTreeSet;

    #[test]
    fn each_call_that_a_tenant_may_make_has_a_case() {
        let open =
            RIGHTS.iter().filter(|it| it.is_for_tenants || it.is_scoped || it.is_for_signers);
        let open = BTreeSet::from_iter(open.map(|right| right.call.trim_start_matches(PACKAGE)));
        assert_eq!(open, cases().iter().map(|case| case.call).collect());

        cases().iter().for_each(|case| drop(case.message(&Scene::default())));
    }
}
