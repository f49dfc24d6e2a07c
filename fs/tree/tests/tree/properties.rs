//! What holds for any sequence of changes.

use crate::calls::*;
use crate::fixture::*;
use crate::messages;
use crate::model::Model;
use crate::strategies::*;
use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::Index;
use spline_files::codec::Codec;
use spline_files::{Change, FileType, Subject};
use spline_tree::Request;

/// A case has many steps, so few are enough.
pub(crate) fn config() -> ProptestConfig {
    ProptestConfig::with_cases(64)
}

/// A step without a change cleans up.
fn compare_with_model(steps: Vec<Option<Change>>) {
    let (mut fs, mut model) = (Fixture::new(), Model::new());
    for step in prelude().map(Some).into_iter().chain(steps) {
        if let Some(change) = step {
            assert_eq!(model.change(&change), fs.change(change).map(drop));
        } else {
            fs.clean();
            model.clean();
        }
        model.assert_equals(&mut fs);
    }
}

fn any_change() -> impl Strategy<Value = Change> {
    prop_oneof![name_change(), data_change(small(), small()), other_change()]
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn names_behave_like_the_model(steps in vec(weighted(0.95, name_change()), 1..50)) {
        compare_with_model(steps);
    }

    #[test]
    fn data_behaves_like_the_model(
        steps in vec(
            weighted(0.9, prop_oneof![9 => data_change(small(), small()), 1 => name_change()]),
            1..50,
        ),
    ) {
        compare_with_model(steps);
    }

    /// The replay lacks the refused changes, and those of another mount on other inodes.
    #[test]
    fn a_replay_has_the_same_results(changes in vec(any_change(), 1..30)) {
        let mut first = Fixture::new();
        let [directory, file] = [("d", FileType::Directory), ("f", FileType::Regular)]
            .map(|(name, file_type)| {
                let change = Change::Create(create(link(ROOT, name), file_type));
                first.change_as(request(B), &change).unwrap();
                *first.touched.last().unwrap()
            });
        let mut second = first.clone();

        for (index, change) in prelude().into_iter().chain(changes).enumerate() {
            let other = Change::Create(create(link(directory, &index.to_string()), FileType::Fifo));
            first.change_as(request(B), &other).unwrap();
            first.change_as(request(B), &write(file, (index * BLOCK) as u64, "x")).unwrap();
            let Ok(value) = first.change(change.clone()) else { continue };

            let replay = Request { is_replay: true, ..request(A) };
            assert_eq!(second.change_as(replay, &change), Ok(value));
            assert_eq!(first.effects.changed, second.effects.changed);
            for ino in first.touched.clone() {
                let [first, second] = [&mut first, &mut second]
                    .map(|fs| (fs.run(|tree| tree.attributes(ino)), fs.read(ino, 0, MIB as u32)));
                assert!(first == second, "{ino:?} differs");
            }
        }
    }

    #[test]
    fn all_that_changes_is_reported(changes in vec(any_change(), 1..20)) {
        let mut fs = Fixture::new();
        let inodes = Vec::from_iter((FIRST..FIRST + 6).map(spline_files::Ino).chain([ROOT]));
        for change in prelude().into_iter().chain(changes) {
            let mut old = fs.clone();
            let Ok(_) = fs.change(change) else { continue };
            let (changed, touched) = (fs.effects.changed.clone(), fs.touched.clone());

            for &ino in &inodes {
                if old.run(|tree| tree.attributes(ino)) == fs.run(|tree| tree.attributes(ino)) {
                    continue;
                }
                assert!(changed.contains(&Subject::Inode(ino)) && touched.contains(&ino));
                for link in ["a", "b", "c"].map(|name| link(ino, name)) {
                    let lookup = spline_files::Query::Lookup(link.clone());
                    let differs = old.query(lookup.clone()).ok() != fs.query(lookup).ok();
                    assert_eq!(changed.contains(&Subject::Name(link)), differs);
                }
            }
        }
    }

    #[test]
    fn no_message_does_damage(
        sent in vec(message(), 1..150),
        edits in vec(any::<(Index, u8)>(), 0..20),
    ) {
        let all = prelude().map(|change| message_of(change, 0, 0, NOW)).into_iter().chain(sent);
        let mut bytes = Vec::from_iter(all.flat_map(|message| message.to_bytes()));
        for (at, byte) in edits {
            *at.get_mut(&mut bytes) = byte;
        }
        messages::execute(bytes.into());
    }
}
