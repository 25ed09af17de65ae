//! What a node has used of its machine, as the kernel counts it.

use std::{fs, time::Duration};

use anyhow::Context;
use rustix::{
    io::Errno,
    process::{Pid, setpriority_process},
};

use crate::Bed;

/// Clock ticks per second in `/proc`: 100 on all of Linux's common platforms.
const TICKS_PER_S: u64 = 100;
/// The fields of `/proc/ID/stat` with user time. That of the system follows each.
const OWN_TIME: usize = 14;
const CHILDREN_TIME: usize = 16;

/// The niceness that gives a thread about a thirtieth of the usual weight.
const YIELDING: i32 = 15;

/// Since the start of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Usage {
    /// Time on the processor, of all threads.
    pub(crate) processor: Duration,
    /// Sent and received by the host, with all headers.
    pub(crate) bytes: u64,
    /// The part of `bytes` that the host sent.
    pub(crate) sent: u64,
}

/// What a node holds at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Footprint {
    /// Resident memory, without the pages of the program's file.
    pub(crate) memory_kib: u64,
    pub(crate) descriptors: usize,
}

impl Bed {
    pub(crate) fn footprint(&self, host: &str) -> anyhow::Result<Footprint> {
        let id = self.process_id(host)?;
        Ok(Footprint {
            memory_kib: memory_kib(id).with_context(|| format!("{host} has ended"))?,
            descriptors: fs::read_dir(format!("/proc/{id}/fd"))?.count(),
        })
    }

    /// Usage of the node on a host.
    pub(crate) fn usage(&self, host: &str) -> anyhow::Result<Usage> {
        let id = self.process_id(host)?;
        let read = |file: &str| {
            let path = format!("/proc/{id}/{file}");
            fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))
        };
        let processor =
            time_in(&read("stat")?, OWN_TIME).context("unknown format of /proc/ID/stat")?;
        let interfaces = read("net/dev")?;
        let [received, sent] = [0, 8].map(|column| bytes_of(&interfaces, column));
        Ok(Usage {
            processor,
            bytes: received + sent,
            sent,
        })
    }

    /// The bytes that a host has sent, also without a node.
    pub(crate) fn sent_by(&self, host: &str) -> anyhow::Result<u64> {
        let interfaces = self
            .net
            .host(host)?
            .enter(|| fs::read_to_string("/proc/thread-self/net/dev"))??;

        Ok(bytes_of(&interfaces, 8))
    }

    /// Makes the node of `host` yield the processor to the other nodes.
    pub(crate) fn lower_priority(&self, host: &str) -> anyhow::Result<()> {
        for thread in fs::read_dir(format!("/proc/{}/task", self.process_id(host)?))? {
            let id = thread?.file_name().to_string_lossy().parse()?;
            match setpriority_process(Pid::from_raw(id), YIELDING) {
                // The thread has just ended, or its priority is lower already.
                Ok(()) | Err(Errno::SRCH | Errno::ACCESS) => {}
                Err(error) => return Err(error).context("cannot lower a node's priority"),
            }
        }
        Ok(())
    }
}

/// Resident memory of a process, without the pages of its program's file.
pub(crate) fn memory_kib(process_id: u32) -> anyhow::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{process_id}/status"))?;
    let mut words = status
        .split_whitespace()
        .skip_while(|&word| word != "RssAnon:");
    Ok(words.nth(1).context("the process has no memory")?.parse()?)
}

/// The CPU time of a process, and the bytes that it has passed to `write` and its kin.
pub(crate) fn cost_of(process_id: u32) -> anyhow::Result<(Duration, u64)> {
    let read = |file| fs::read_to_string(format!("/proc/{process_id}/{file}"));
    let time = time_in(&read("stat")?, OWN_TIME).context("unknown format of /proc/ID/stat")?;

    let counters = read("io")?;
    let mut words = counters
        .split_whitespace()
        .skip_while(|&word| word != "wchar:");
    Ok((
        time,
        words
            .nth(1)
            .context("unknown format of /proc/ID/io")?
            .parse()?,
    ))
}

/// The CPU time of all processes of the case so far, including orphans that nobody has collected.
pub(crate) fn total_time() -> anyhow::Result<Duration> {
    let mut total = Duration::ZERO;
    for entry in fs::read_dir("/proc")?.flatten() {
        let is_process = entry.file_name().to_string_lossy().parse::<u32>().is_ok();
        if is_process && let Ok(stat) = fs::read_to_string(entry.path().join("stat")) {
            let times = time_in(&stat, OWN_TIME).zip(time_in(&stat, CHILDREN_TIME));
            let (own, children) = times.context("unknown format of /proc/ID/stat")?;
            total += own + children;
        }
    }
    Ok(total)
}

/// User and system time from this `field` on. The second field, a name, may have spaces.
fn time_in(stat: &str, field: usize) -> Option<Duration> {
    let (_, fields) = stat.rsplit_once(')')?;
    let mut times = fields.split_whitespace().skip(field - 3);
    let user: u64 = times.next()?.parse().ok()?;
    let system: u64 = times.next()?.parse().ok()?;
    Some(Duration::from_millis((user + system) * 1_000 / TICKS_PER_S))
}

/// Bytes of all interfaces but loopback: received ones in column 0, sent ones in column 8.
fn bytes_of(interfaces: &str, column: usize) -> u64 {
    let interfaces = interfaces.lines().filter_map(|line| line.split_once(':'));
    let others = interfaces.filter(|(name, _)| name.trim() != "lo");
    let numbers = others.filter_map(|(_, counts)| counts.split_whitespace().nth(column));
    numbers
        .filter_map(|number| number.parse::<u64>().ok())
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_kernels_tables() {
        let stat = "7 (opus node) S 1 7 7 0 -1 4194560 90 0 0 0 250 50 0 0 20 0 4 0 100 1 2";
        assert_eq!(time_in(stat, OWN_TIME), Some(Duration::from_secs(3)));
        let table = "Inter-|   Receive  |  Transmit\n face |bytes packets\n\
            lo: 5 1 0 0 0 0 0 0 5 1 0 0 0 0 0 0\n  eth0: 700 9 0 0 0 0 0 0 30 2 0 0 0 0 0 0\n";
        assert_eq!([0, 8].map(|column| bytes_of(table, column)), [700, 30]);
    }
}
