//! Every call of the metadata server.

use super::{Fixture, OWN};
use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use spline_foreign::Target;
use spline_foreign::calls::{Case, PACKAGE, Scene, Sender, cases, send};
use spline_rpc::channel;
use spline_rpc::required_roles::RIGHTS;
use spline_trust::{ApiToken, Role};
use tonic::Code;
use tonic::transport::Channel;

pub(super) fn walk(fixture: &Fixture, targets: &[Target], backup: &str) -> Result<()> {
    let token = |line: &str| fixture.cluster.add_token(line);
    let senders = [
        Sender::Host,
        Sender::Operator(token("intruder --role operator --tenant intruder")?),
        Sender::Signer(token("intruder-nodes --role signer --tenant intruder")?),
    ];
    let foreign = [token("hidden --role operator --tenant hidden")?, token("root --role admin")?];
    let tasks = fixture.spline("task ls --all")?;
    let scene = Scene {
        theirs: Target::default(),
        ours: fixture.target(OWN)?,
        backup: backup.to_owned(),
        task: tasks["tasks"][0]["id"].as_u64().with_context(|| format!("no task: {tasks}"))?,
        token_hash: foreign[0].parse::<ApiToken>().map_err(anyhow::Error::msg)?.hash().to_string(),
    };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let faults = runtime.block_on(async {
        let address = fixture.cluster.mds_address().to_string();
        let mds = channel::connect(fixture.intruder.clone(), &address, Role::Mds, |it| it).await?;
        refuses_calls_without_a_case(&mds, &senders).await?;
        for token in foreign {
            let answer = send(&mds, &Sender::Operator(token), "Volumes/List", [][..].into()).await;
            ensure!(answer.is_err_and(|it| it.code() == Code::PermissionDenied), "a foreign token");
        }

        let mut faults = Vec::new();
        for case in cases() {
            // Some calls wait for news.
            let checks = senders.iter().map(|sender| check(&mds, sender, case, &scene, targets));
            faults.extend(join_all(checks).await.concat());
        }
        anyhow::Ok(faults)
    })?;
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}

/// The request is no valid message, so a call that is allowed would end in the decoder.
async fn refuses_calls_without_a_case(mds: &Channel, senders: &[Sender]) -> Result<()> {
    let cases = cases();
    let calls = RIGHTS.iter().filter_map(|right| right.call.strip_prefix(PACKAGE));
    let calls =
        calls.filter(|call| *call != "Hosts/Join" && cases.iter().all(|it| it.call != *call));
    for call in calls {
        for sender in senders {
            let answer = send(mds, sender, call, vec![0xff].into()).await;
            let code = answer.as_ref().err().map(tonic::Status::code);
            ensure!(code == Some(Code::PermissionDenied), "{call} has no case: {answer:?}");
        }
    }
    Ok(())
}

/// Returns what is wrong with the answers.
async fn check(
    mds: &Channel,
    sender: &Sender,
    case: Case,
    scene: &Scene,
    targets: &[Target],
) -> Vec<String> {
    let targets = if case.names_volume() && case.is_for(sender) { targets } else { &targets[..1] };
    let ask = async |theirs: &Target| {
        let scene = Scene { theirs: theirs.clone(), ..scene.clone() };
        let answer = send(mds, sender, case.call, case.message(&scene)).await;
        (scene, answer)
    };

    let (mut faults, mut wordings) = (Vec::new(), Vec::new());
    for (scene, answer) in join_all(targets.iter().map(ask)).await {
        let (refusal, Target { name, id, .. }) = (case.refusal(sender, &scene), &scene.theirs);
        let code = answer.as_ref().err().map(tonic::Status::code);
        if case.reveals(&scene, &answer) || refusal.is_some_and(|due| code != Some(due)) {
            let said = answer.as_ref().map_err(|status| status.to_string());
            faults.push(format!("{} {}: {said:?}", case.call, case.text(&scene)));
        }

        if let Some(status) =
            answer.err().filter(|_| refusal.is_some() && !name.starts_with("public/"))
        {
            let said = status.message().replace(name, "").replace(&id.to_string(), "");
            wordings.push(said.replace(|it: char| it.is_ascii_digit(), ""));
        }
    }

    wordings.dedup();
    if wordings.len() > 1 {
        faults.push(format!("{case:?} tells whether a volume exists: {wordings:?}"));
    }
    faults
}
