use super::*;

struct Rig {
    notifier: Notifier,
    now: Instant,
}

impl Rig {
    fn new() -> Self {
        let mut notifier = Notifier::new(Duration::from_secs(10));
        notifier.set_webhooks(&[&"chat".to_owned()]);
        Self { notifier, now: Instant::now() }
    }

    /// Has these causes for some seconds. Returns the texts that were tried.
    fn pass(&mut self, seconds: u64, causes: &[Cause], outcome: Result<(), &str>) -> Vec<String> {
        let mut texts = Vec::new();
        for _ in 0..seconds {
            self.notifier.observe(causes, self.now);
            for message in self.notifier.messages("T", self.now) {
                texts.push(message.text.clone());
                self.notifier.sent(message, outcome.map_err(str::to_owned), self.now);
            }
            self.now += Duration::from_secs(1);
        }
        texts
    }
}

fn cause(id: &str) -> Cause {
    Cause {
        id: id.into(),
        text: format!("{id} is down; start it"),
        is_critical: false,
        is_muted: false,
    }
}

const NONE: [&str; 0] = [];

#[test]
fn a_cause_is_told_once_when_it_has_lasted_and_so_is_its_end() {
    let mut rig = Rig::new();
    assert_eq!(rig.pass(9, &[cause("a")], Ok(())), NONE);
    assert_eq!(rig.pass(1, &[], Ok(())), NONE);
    assert_eq!(rig.pass(60, &[cause("a")], Ok(())), ["T\nwarning: a is down; start it"]);

    let critical = Cause { is_critical: true, ..cause("a") };
    assert_eq!(rig.pass(60, &[critical], Ok(())), ["T\nCRITICAL: a is down; start it"]);
    assert_eq!(rig.pass(9, &[], Ok(())), NONE);
    assert_eq!(rig.pass(60, &[cause("a")], Ok(())), NONE);
    assert_eq!(rig.pass(60, &[], Ok(())), ["T\nended: a is down"]);
}

#[test]
fn a_mute_neither_begins_nor_ends_a_cause() {
    let (mut rig, muted) = (Rig::new(), || [Cause { is_muted: true, ..cause("a") }]);
    assert_eq!(rig.pass(60, &muted(), Ok(())), NONE);
    assert_eq!(rig.pass(60, &[cause("a")], Ok(())).len(), 1);
    assert_eq!(rig.pass(60, &muted(), Ok(())), NONE);
}

#[test]
fn a_webhook_that_was_away_gets_only_what_still_matters() {
    let mut rig = Rig::new();
    assert_eq!(rig.pass(3600, &[cause("a"), cause("b")], Err("500")).len(), 17);
    assert_eq!(rig.notifier.failures().count(), 1);
    assert_eq!(rig.notifier.delivered(), None);

    rig.pass(20, &[cause("b")], Err("500"));
    assert_eq!(rig.pass(600, &[cause("b")], Ok(())), ["T\nwarning: b is down; start it"]);
    assert_eq!(rig.notifier.failures().count(), 0);
}

#[test]
fn a_cause_that_comes_and_goes_is_limited_and_its_last_state_arrives() {
    let mut rig = Rig::new();
    let mut round = || [rig.pass(15, &[cause("a")], Ok(())), rig.pass(15, &[], Ok(()))].concat();
    assert_eq!((0..100).flat_map(|_| round()).count(), MESSAGES_PER_HOUR);
    assert_eq!(rig.pass(3600, &[cause("a")], Ok(())), ["T\nwarning: a is down; start it"]);
}

#[test]
fn the_next_agent_repeats_nothing_and_omits_nothing() {
    let (mut first, mut next) = (Rig::new(), Rig::new());
    first.pass(60, &[cause("a"), cause("b")], Ok(()));
    next.notifier.adopt(first.notifier.delivered().expect("all have arrived").clone());

    let told = next.pass(60, &[cause("b"), cause("c")], Ok(()));
    assert_eq!(told, ["T\nwarning: c is down; start it\nended: a is down"]);
}

#[test]
fn a_flood_of_long_causes_is_one_message_that_ntfy_shows() {
    let long = |number: usize| Cause { text: "ä".repeat(1000), ..cause(&number.to_string()) };
    let told = Rig::new().pass(60, &Vec::from_iter((0..500).map(long)), Ok(()));
    assert!(told.len() == 1 && told[0].len() < 4096, "{told:?}");
    assert!(told[0].ends_with("and 94 more; see spline status"), "{told:?}");
}
