//! What the writes of one client cost all three hosts together.

use rand::{RngExt, SeedableRng, rngs::ChaCha8Rng};

use super::{Door, Interface, Misses, Operation, Sides, Store, row};
use crate::{Bed, usage::cost_of};

/// The systems take turns. All writes together outlast the longest time between two checkpoints.
const ROUNDS: u32 = 6;
const WRITES: u32 = 13_000;
const KILOBYTES_MAX: f64 = 14.0;

pub(super) async fn compare(
    bed: &Bed,
    sides: &Sides,
    store: &Store,
    keys: u64,
    misses: &mut Misses,
) -> anyhow::Result<()> {
    let mut rng = ChaCha8Rng::seed_from_u64(0);
    let mut costs = [Interface::Ipc, Interface::EtcdHttp].map(|interface| (interface, 0.0, 0.0));

    for _ in 0..ROUNDS {
        for (interface, ms, kilobytes) in &mut costs {
            let leader = sides.leader(bed, store, *interface).await?;
            let mut door = Door::open(bed, leader, *interface, 0).await?;
            let before = spent(bed, sides, *interface)?;
            for _ in 0..WRITES {
                door.choose(rng.random_range(0..keys));
                door.call(Operation::Write).await?;
            }

            let after = spent(bed, sides, *interface)?;
            *ms += (after.0 - before.0) / f64::from(ROUNDS * WRITES);
            *kilobytes += (after.1 - before.1) / f64::from(ROUNDS * WRITES);
        }
    }

    for (interface, ms, kilobytes) in costs {
        let figure = format!("{ms:.2} ms of CPU time, {kilobytes:.1} kB");
        row("one write, at all hosts", interface.name(), &figure);
    }
    let [(_, ms, kilobytes), (_, etcd_ms, _)] = costs;
    misses.unless(ms <= etcd_ms, "the CPU time of etcd for a write");
    misses.unless(kilobytes <= KILOBYTES_MAX, "14 kB for a write");
    Ok(())
}

/// The milliseconds and kilobytes that the processes of one system have spent so far.
fn spent(bed: &Bed, sides: &Sides, interface: Interface) -> anyhow::Result<(f64, f64)> {
    let (mut ms, mut kilobytes) = (0.0, 0.0);
    for (node, member) in sides.nodes.into_iter().zip(sides.members) {
        let (time, bytes) = cost_of(if interface.is_opus() {
            bed.process_id(node)?
        } else {
            sides.etcd.process_id(member)?
        })?;
        ms += time.as_secs_f64() * 1e3;
        kilobytes += bytes as f64 / 1e3;
    }
    Ok((ms, kilobytes))
}
