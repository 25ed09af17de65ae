//! Minimises a failing schedule and prints its steps.

use std::time::Duration;

use opus_core::{Machine, codec};

use super::{
    recovery::{self, FaultFreeRun, Next},
    scene::{Payload, Scene, Step, Violation},
    walk::Counterexample,
};
use crate::Message;

/// A shorter recovery limit, because most attempts with a failing schedule run until the limit.
const TREE_S_MAX: u64 = 120;

/// Replays a schedule, skipping inapplicable steps. With `check_recovery`, it also checks the
/// recovery.
pub(super) fn play(
    start: &Scene,
    schedule: &[Step],
    check_recovery: bool,
) -> Result<(), Violation> {
    let mut scene = start.clone();
    for &step in schedule {
        scene.apply(step)?;
    }
    if !check_recovery {
        return Ok(());
    }
    recovery::recovers_within(&scene, TREE_S_MAX).map(|_| ())
}

/// Removes unnecessary steps: halves, then quarters, down to single steps.
pub(super) fn shrink(start: &Scene, found: Counterexample, tries_max: usize) -> Counterexample {
    let mut best = found;
    best.schedule = taken(start, &best.schedule);
    let mut tries = 0;
    let mut size = best.schedule.len().div_ceil(2);
    while size > 0 {
        let mut at = 0;
        let mut less = false;
        while at < best.schedule.len() {
            if tries >= tries_max {
                return best;
            }
            let mut schedule = best.schedule.clone();
            schedule.drain(at..(at + size).min(best.schedule.len()));
            tries += 1;
            match play(start, &schedule, best.in_recovery) {
                Err(violation) if rule(&violation) == rule(&best.violation) => {
                    best = Counterexample {
                        schedule,
                        violation,
                        ..best
                    };
                    less = true;
                }
                Ok(()) | Err(_) => at += size,
            }
        }
        size = if less && size == 1 { 1 } else { size / 2 };
    }
    best
}

/// Returns the applicable steps.
fn taken(start: &Scene, schedule: &[Step]) -> Vec<Step> {
    let mut scene = start.clone();
    let mut is_any = |step: &&Step| scene.apply(**step) != Ok(false);
    schedule
        .iter()
        .filter(|step| is_any(step))
        .copied()
        .collect()
}

fn rule(violation: &str) -> &str {
    violation.split(':').next().unwrap_or_default()
}

/// Formats the schedule as source code, with a comment for each step.
pub(super) fn describe(start: &Scene, found: &Counterexample) -> String {
    let mut scene = start.clone();
    let mut lines = vec![found.violation.clone()];
    for &step in &found.schedule {
        let what = match step {
            Step::Deliver(id) | Step::Lose(id) | Step::Double(id) => {
                let flight = scene.flights.iter().find(|flight| flight.id == id);
                flight.map_or_else(String::new, |it| format!(" // {} to {}", it.kind(), it.to))
            }
            Step::Fire(node) => {
                let due = scene.node(node).and_then(|it| it.machine.poll_timeout());
                due.map_or_else(String::new, |it| format!(" // {:?} {}", it.at, it.reason))
            }
            Step::Crash(_)
            | Step::Restart { .. }
            | Step::Leave(_)
            | Step::Travel { .. }
            | Step::Cut(_)
            | Step::Heal => String::new(),
        };
        lines.push(format!("    Act::{step:?},{what}"));
        if let Err(violation) = scene.apply(step) {
            lines.push(violation);
            break;
        }
        lines.push(summarise(&scene));
    }
    for (node, it) in scene.alive() {
        let known = it.machine.ctx.contacts.iter();
        let known: Vec<u32> = known.map(|contact| contact.id.index()).collect();
        lines.push(format!("        // {node} knows {known:?}"));
    }
    lines.join("\n")
}

/// Summarises all roles and memberships in one line.
pub(super) fn summarise(scene: &Scene) -> String {
    let mut reported = Vec::new();
    for (node, it) in scene.alive() {
        let leaf = it.machine.leaf().map(|(view, slot)| {
            let id = view.cluster.id % 1_000;
            format!("{id}.{}/{slot}", view.cluster.epoch)
        });
        let roles = it.machine.agent_views().map(|view| {
            let id = view.cluster.id % 1_000;
            let entries: Vec<_> = view
                .roster
                .iter()
                .map(|(_, entry)| entry.id().index())
                .collect();
            format!(" L{} {id}.{} {entries:?}", view.level, view.cluster.epoch)
        });
        let roles: Vec<_> = roles.collect();
        reported.push(format!(
            "{node}: {}{}",
            leaf.unwrap_or_default(),
            roles.join(",")
        ));
    }
    format!("        // {}", reported.join(" | "))
}

/// Lists the messages in the first seconds of the recovery, except heartbeats, pings and values.
pub(super) fn trace_recovery(
    start: &Scene,
    schedule: &[Step],
    seconds: u64,
) -> Result<String, Violation> {
    const NOISE: [&str; 8] = [
        "Heartbeat",
        "AgentHeartbeat",
        "Push",
        "PushAck",
        "Widths",
        "Ping",
        "Pong",
        "GetFullReport",
    ];
    let mut scene = start.clone();
    for &step in schedule {
        scene.apply(step)?;
    }
    scene.side = 0;
    let mut run = FaultFreeRun::new(scene);
    let end = run.scene.now + Duration::from_secs(seconds);
    let mut lines = Vec::new();
    while let Some((at, next)) = run.next().filter(|(at, _)| *at <= end) {
        if let Next::Arrival(which) = next
            && let flight = &run.scene.flights[which]
            && !NOISE.contains(&flight.kind())
        {
            let what = match &flight.what {
                Payload::Message(bytes, _) => format!("{:?}", codec::decode_wire::<Message>(bytes)),
                Payload::Connected(_) | Payload::Disconnected(_) | Payload::DialFailed(_) => {
                    String::new()
                }
            };
            let (from, to) = (flight.id.0, flight.to);
            let short: String = what.chars().take(300).collect();
            lines.push(format!("{at:?} {} {from} to {to} {short}", flight.kind()));
        }
        let before = summarise(&run.scene);
        run.step()?;
        let after = summarise(&run.scene);
        if after != before {
            lines.push(after);
        }
    }
    Ok(lines.join("\n"))
}
