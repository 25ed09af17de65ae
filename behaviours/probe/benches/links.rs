//! Processor cost of link estimation: `cargo bench -p opus-probe`.

use divan::{Bencher, counter::ItemsCount};
use opus_core::{Input, Machine, NodeId, Seed, Time, pack::Few};
use opus_probe::{
    Command, Config, Message, Probe,
    delay::Quantiles,
    loss::LossRates,
    map::LinkMap,
    ring::SlotWord,
    state::{LinkState, LinkStates, ReportedLoss},
};
use rand::RngExt;

/// Reported slots: a full ring of one hour and 49 minutes.
const SLOTS: u64 = 65_536;

/// Links per node.
const DEGREE: u32 = 4;

fn main() {
    divan::main();
}

fn id(node: u32) -> NodeId {
    NodeId::from_index(node)
}

/// Builds a map from two hours of reports, for links that fail in 1 % of all slots.
fn reported_map(nodes: u32) -> LinkMap {
    let mut rng = Seed::new(1).rng();
    let mut map = LinkMap::new(65_536, 4_096);
    let values = LossRates {
        loss: 0.005,
        outage: 0.005,
    };
    for slot in (63..SLOTS).step_by(60) {
        let now = Time::from_millis(100 * slot);
        for from in 0..nodes {
            let links = (1..=DEGREE).map(|step| {
                let lost = (0..64).fold(0, |bits, _| bits << 1 | u64::from(rng.random_bool(0.01)));
                // Four slots in ten are probed.
                let known = 0x4a52_94a5_294a_5294;
                LinkState {
                    to: id((from + step) % nodes),
                    delay: Quantiles::default(),
                    planned: ReportedLoss::from(values),
                    expected: ReportedLoss::from(values),
                    slots: SlotWord {
                        known,
                        up: known & !lost,
                    },
                }
            });
            let states = LinkStates {
                slot,
                hints: Few::default(),
                links: Few(links.collect()),
            };
            map.take(now, slot, id(from), &states);
        }
    }
    map
}

/// Computes loss, outage, delays and groups for 200 and 1,000 links, as before each plan.
#[divan::bench(args = [50, 250], sample_count = 10)]
fn overlay_of_nodes(bencher: Bencher<'_, '_>, nodes: u32) {
    let map = reported_map(nodes);
    bencher.bench_local(|| map.overlay(SLOTS - 1));
}

/// Bitmap of the 64 probes up to `newest`. Every 97th probe is lost.
fn in_time(newest: u32) -> u64 {
    let lost = newest % 97;
    if lost < 64 { !(1 << lost) } else { u64::MAX }
}

/// The low bits of a clock.
fn clock_us(now: Time) -> u32 {
    u32::try_from(now.as_micros() % (1 << 32)).expect("the remainder fits in u32")
}

/// One second of a node that monitors `links` links whose probes are answered immediately.
#[divan::bench(args = [16, 64], sample_count = 300, sample_size = 1)]
fn second_of_links(bencher: Bencher<'_, '_>, links: u32) {
    let mut probe = Probe::new(Config::default(), Seed::new(1).rng());
    let mut now = Time::ZERO;
    for peer in 1..=links {
        probe.handle(now, Input::Connected(id(peer)));
        probe.handle(now, Input::Command(Command::Monitor(id(peer))));
    }
    let mut second = || {
        let end = now + std::time::Duration::from_secs(1);
        while let Some(due) = probe.poll_timeout().filter(|due| due.at <= end) {
            now = due.at.max(now);
            probe.handle_timeout(now);
            while let Some(output) = probe.poll_output() {
                let opus_core::Output::Send { to, message, .. } = output else {
                    continue;
                };
                if let Message::LinkProbe { number, .. } = message {
                    let message = Message::LinkProbeReply {
                        newest: number,
                        in_time: in_time(number),
                        sent_us: clock_us(now),
                    };
                    probe.handle(now, Input::Received { from: to, message });
                }
            }
        }
        now = end;
    };
    bencher
        .counter(ItemsCount::new(links))
        .bench_local(&mut second);
}
