//! CPU time of processes, from /proc.

use anyhow::Context;

/// User and system time of `pids` so far, in seconds. A process that has ended counts as zero.
///
/// # Errors
/// If a /proc entry can not be parsed (proc(5), /proc/pid/stat, fields 14 and 15).
pub fn seconds(pids: &[u32]) -> anyhow::Result<f64> {
    let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
    let mut ticks = 0u64;
    for pid in pids {
        let Ok(stat) = std::fs::read_to_string(format!("/proc/{pid}/stat")) else { continue };
        ticks += of_stat(&stat)
            .with_context(|| format!("unexpected /proc/{pid}/stat: value={stat:?}"))?;
    }
    Ok(ticks as f64 / ticks_per_second)
}

/// Running time of all threads of `pids` so far, in seconds. This is exact, while [`seconds`]
/// counts ticks, and an idle process may never run for a whole tick.
///
/// # Errors
/// If a process has ended, or a /proc entry can not be parsed
/// (Documentation/scheduler/sched-stats.rst, first field).
pub fn exact_seconds(pids: &[u32]) -> anyhow::Result<f64> {
    let mut nanoseconds = 0u64;
    for pid in pids {
        for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
            let path = thread?.path().join("schedstat");
            // A thread may have ended meanwhile.
            let Ok(text) = std::fs::read_to_string(&path) else { continue };
            let ran = text.split(' ').next().and_then(|field| field.parse::<u64>().ok());
            nanoseconds +=
                ran.with_context(|| format!("unexpected {}: value={text:?}", path.display()))?;
        }
    }
    Ok(nanoseconds as f64 / 1e9)
}

/// User and system time of the children of this process that have ended, in seconds.
///
/// # Errors
/// As [`seconds`].
pub fn of_children() -> anyhow::Result<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let ticks = sum_from(&stat, 13)
        .with_context(|| format!("unexpected /proc/self/stat: value={stat:?}"))?;
    Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

fn of_stat(stat: &str) -> Option<u64> {
    sum_from(stat, 11)
}

/// The sum of two fields, counted from the third field on.
fn sum_from(stat: &str, first: usize) -> Option<u64> {
    // The command name is in parentheses, and may contain spaces and parentheses. So count the
    // fields after the last one.
    let mut fields = stat.get(stat.rfind(')')? + 2..)?.split(' ').skip(first);
    Some(fields.next()?.parse::<u64>().ok()? + fields.next()?.parse::<u64>().ok()?)
}

#[cfg(test)]
mod tests {
    #[test]
    fn what_has_run_is_counted() {
        let own = [std::process::id()];
        let before = super::exact_seconds(&own).expect("/proc");
        let started = super::seconds(&own).expect("/proc");
        while super::seconds(&own).expect("/proc") < started + 0.03 {}
        let ran = super::exact_seconds(&own).expect("/proc") - before;
        assert!(ran > 0.01, "{ran}");
        assert!(super::exact_seconds(&[0]).is_err(), "nobody has this id");
    }

    #[test]
    fn stat_with_an_ugly_name_is_read() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 100 0 0 0 11 22 0 0 20 0 1 0 5 6 7";
        assert_eq!((super::of_stat(stat), super::sum_from(stat, 13)), (Some(33), Some(0)));
        assert_eq!(super::of_stat("7 a"), None);
    }
}
