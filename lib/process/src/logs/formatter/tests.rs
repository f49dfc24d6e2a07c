use super::*;
use std::io;
use tracing_subscriber::fmt::MakeWriter;

/// What was written.
#[derive(Clone, Default)]
struct Page(Arc<Mutex<Vec<u8>>>);

impl io::Write for &Page {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Page {
    type Writer = &'a Page;

    fn make_writer(&'a self) -> Self::Writer {
        self
    }
}

impl Page {
    fn lines(&self) -> Vec<String> {
        let text = String::from_utf8(self.0.lock().clone()).expect("text");
        text.lines().map(str::to_owned).collect()
    }
}

fn fail(volume: &str) {
    tracing::warn!(volume, fault = "no space", "request failed");
}

fn connect(attempt: u32, error: &str) {
    tracing::error!(attempt, error, peer = "10.0.0.1:6800", "can not connect");
}

#[test]
fn a_flood_is_a_few_lines_of_text_and_its_end() {
    let (page, limiter) = (Page::default(), Arc::new(Limiter::default()));
    let format = |format| LimitedFormatter::new(format, false, Arc::clone(&limiter));
    let builder =
        tracing_subscriber::fmt().without_time().with_ansi(false).with_writer(page.clone());
    tracing::subscriber::with_default(builder.map_event_format(format).finish(), || {
        for attempt in 0..1000 {
            connect(attempt, &format!("refused after {attempt} ms"));
            fail("disk1");
        }
        fail("disk2");
        connect(1000, "no route");
        limiter.tell(Duration::ZERO);
    });

    let mut lines = page.lines();
    let target = module_path!();
    let refused = |attempt: u32, more: &str| {
        let error = format!("\"refused after {attempt} ms\"");
        format!(
            "ERROR {target}: can not connect attempt={attempt} error={error} \
             peer=\"10.0.0.1:6800\"{more}"
        )
    };
    let failed =
        |volume| format!(" WARN {target}: request failed volume=\"{volume}\" fault=\"no space\"");
    let begin = [
        refused(0, ""),
        failed("disk1"),
        refused(1, ""),
        refused(2, ""),
        refused(3, " further=\"counted, one a minute is written\""),
        failed("disk2"),
        format!(
            "ERROR {target}: can not connect attempt=1000 error=\"no route\" \
             peer=\"10.0.0.1:6800\""
        ),
    ];
    assert_eq!(lines[..begin.len()], begin);

    let mut end = lines.split_off(begin.len());
    end.sort();
    assert_eq!(end.len(), 2, "{end:?}");
    assert!(end[0].contains("stopped") && end[0].contains("can not connect attempt=4"), "{end:?}");
    assert!(end[0].contains("repeated=996") && end[0].starts_with(" WARN"), "{end:?}");
    assert!(end[1].contains("disk1") && end[1].contains("repeated=999"), "{end:?}");
}

#[test]
fn json_says_the_same() {
    let (page, limiter) = (Page::default(), Arc::new(Limiter::default()));
    let format = |format| LimitedFormatter::new(format, true, Arc::clone(&limiter));
    let builder = tracing_subscriber::fmt().with_writer(page.clone()).json().flatten_event(true);
    tracing::subscriber::with_default(builder.map_event_format(format).finish(), || {
        for attempt in 0..9 {
            connect(attempt, "refused");
        }
        limiter.tell(Duration::ZERO);
    });
    let lines: Vec<serde_json::Value> =
        page.lines().iter().map(|line| serde_json::from_str(line).expect("an object")).collect();
    assert_eq!(lines.len(), 5);
    assert_eq!(lines[3]["further"], "counted, one a minute is written");
    assert_eq!((&lines[3]["attempt"], &lines[3]["error"]), (&3.into(), &"refused".into()));
    assert_eq!(lines[4]["repeated"], 5);
}

#[test]
fn messages_below_info_are_not_limited() {
    let page = Page::default();
    let format = |format| LimitedFormatter::new(format, false, Arc::default());
    let builder = tracing_subscriber::fmt().with_max_level(Level::TRACE).with_writer(page.clone());
    tracing::subscriber::with_default(builder.map_event_format(format).finish(), || {
        (0..50).for_each(|_| tracing::debug!("a detail"));
    });
    assert_eq!(page.lines().len(), 50);
}

#[test]
fn numbers_in_messages_of_libraries_do_not_count() {
    let page = Page::default();
    let format = |format| LimitedFormatter::new(format, false, Arc::default());
    let builder = tracing_subscriber::fmt().with_writer(page.clone());
    tracing::subscriber::with_default(builder.map_event_format(format).finish(), || {
        for peer in 0..100 {
            tracing::warn!(peer, "no answer");
            tracing::warn!(target: "openraft::replication", peer, "no answer");
        }
    });
    assert_eq!(page.lines().iter().filter(|line| line.contains("openraft")).count(), 4);
    assert_eq!(page.lines().len(), 104, "Spline's own name a peer");
}
