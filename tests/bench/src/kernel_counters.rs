//! What the kernel counts of the whole machine or of some processes: CPU time, system calls,
//! context switches.

use anyhow::{Context, ensure};
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

/// Events during a run.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Events {
    /// System calls.
    pub(crate) calls: f64,
    /// Context switches.
    pub(crate) switches: f64,
}

/// Seconds for which any processor has worked since the machine started, with the kernel's threads
/// and interrupts.
///
/// # Errors
/// If /proc/stat can not be parsed.
pub(crate) fn machine_seconds() -> anyhow::Result<f64> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let ticks = busy_ticks(&stat).context("unexpected /proc/stat")?;
    Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

fn busy_ticks(stat: &str) -> Option<u64> {
    let fields: Vec<_> = stat.lines().next()?.split_whitespace().collect();
    // user, nice, system, irq, softirq
    [1, 2, 3, 6, 7].into_iter().map(|at| fields.get(at)?.parse::<u64>().ok()).sum()
}

/// Counts the events of `pids` while `work` runs; without any, those of the whole machine. Counting
/// slows system calls down.
///
/// # Errors
/// Those of `work`; if perf is missing or may not count.
pub(crate) fn during<T>(
    pids: &[u32],
    work: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<(T, Events)> {
    let list = pids.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let whom = if pids.is_empty() { "--all-cpus".to_owned() } else { format!("--pid={list}") };
    // perf counts for as long as its command runs.
    let mut perf = Command::new("perf")
        .args(["stat", "-x,", "-e", "raw_syscalls:sys_enter,context-switches", &whom, "--", "cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("cannot start perf; install it with: apt install linux-perf")?;
    let (mut input, output) =
        perf.stdin.take().zip(perf.stdout.take()).context("perf has no pipes")?;
    // If this fails, perf has ended and says why.
    let _ = writeln!(input).and_then(|()| BufReader::new(output).read_line(&mut String::new()));

    let done = work();
    drop(input);
    let output = perf.wait_with_output()?;
    let text = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "perf failed, it needs root: {text}");
    Ok((done?, events(&text).with_context(|| format!("perf has not counted: {text}"))?))
}

fn events(text: &str) -> Option<Events> {
    let count =
        |event| text.lines().find(|line| line.contains(event))?.split(',').next()?.parse().ok();
    Some(Events { calls: count("raw_syscalls")?, switches: count("context-switches")? })
}

/// A number in /proc/PID/status, such as `Threads`, or `VmHWM` in KiB.
///
/// # Errors
/// If the process has ended.
pub(crate) fn of_status(pid: u32, field: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok())
        .with_context(|| format!("no {field}: pid={pid}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_kernel_and_perf_print_is_read() {
        assert_eq!(busy_ticks("cpu  1 2 4 1000 2000 8 16 3000 0 0\ncpu0 1"), Some(31));
        let text = "12,,raw_syscalls:sys_enter,100,100.00,,\n3,,context-switches,100,100.00,,\n";
        assert_eq!(events(text), Some(Events { calls: 12.0, switches: 3.0 }));
        assert_eq!(events(&text.replace("12", "<not counted>")), None);
        assert!(of_status(std::process::id(), "Threads").expect("is there") >= 1);
    }
}
