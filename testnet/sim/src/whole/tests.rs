//! Planted defects that the scenario must find, and the seeds that have found real ones.

use opus_chaos::Disturbance;
use opus_core::{OverlayId, Rng};
use opus_market::cell;
use opus_overlay::wire::{Body, OfferKind};
use opus_stack::{Config, Message};

use super::{
    node::{PlantedDefect, WholeMessage},
    *,
};
use crate::driver::DriverOptions;

/// Seeds within which each planted defect must show.
const SEEDS_TO_FIND: u64 = 40;
const NEVER: Duration = Duration::from_secs(86_400);

/// The settings of `whole.toml`.
static SCENARIO: Scenario = Scenario {
    nodes: [8, 60],
    faulty_s: 60,
    recovery_s: 60,
    faulty: Vec::new(),
    has_file: false,
};

/// Networks that run faster.
const SMALL: Scenario = Scenario {
    nodes: [8, 16],
    faulty: Vec::new(),
    ..SCENARIO
};

/// Asserts that some seed breaks `promise` with the defect, and passes without it.
fn assert_found(promise: &str, defect: Variant) {
    let finds = |seed| {
        let plan = SMALL.plan(seed);
        let (_, breaches) = SMALL.play(&plan, defect);
        let is_broken = breaches.iter().any(|it| it.promise == promise);
        is_broken && SMALL.play(&plan, stack_only()).1.is_empty()
    };
    assert!((0..SEEDS_TO_FIND).any(finds), "no seed breaks {promise}");
}

/// Like [`assert_found`], with all protocols. It runs only the seeds that `may_show` the defect.
fn assert_planted_found(
    promise: &str,
    defect: PlantedDefect,
    may_show: fn(&Plan, OwnerPlan) -> bool,
) {
    let healthy = Variant {
        encode: true,
        ..Variant::default()
    };
    let defective = Variant {
        defect: Some(defect),
        ..Variant::default()
    };
    let finds = |plan: &Plan| {
        let (_, breaches) = SMALL.play(plan, defective);
        breaches.iter().any(|breach| breach.promise == promise)
    };

    let plans = (0..).map(|seed| SMALL.plan(seed));
    let promising = plans.filter(|plan| may_show(plan, OwnerPlan::draw(plan)));
    let found = (0..SEEDS_TO_FIND)
        .zip(promising)
        .find(|(_, plan)| finds(plan));
    let (_, plan) = found.expect("some seed breaks the promise");

    let (_, breaches) = SMALL.play(&plan, healthy);
    assert!(breaches.is_empty(), "{}\n{plan}", breaches[0]);
}

fn stack_only() -> Variant {
    Variant {
        is_stack_only: true,
        ..Variant::default()
    }
}

fn configured(configure: fn(&mut Config)) -> Variant {
    Variant {
        configure: Some(configure),
        ..stack_only()
    }
}

fn tampered(tamper: fn(&mut WholeMessage, &mut Rng)) -> Variant {
    Variant {
        tamper: Some(tamper),
        ..stack_only()
    }
}

#[test]
#[ignore = "slow"]
fn finds_a_site_that_never_compares_its_specs() {
    let defect = tampered(|message, _| {
        if let WholeMessage::Stack(message) = message
            && let Message::Site(message @ opus_site::Message::Digest { .. }) = message
        {
            let (items, after) = (Vec::new(), None);
            *message = opus_site::Message::Pull { items, after };
        }
    });
    assert_found("spec-spread", defect);
}

#[test]
#[ignore = "slow"]
fn finds_an_overlay_that_searches_only_once() {
    // Only a member that has had a parent knows an epoch. Its later searches reach no member.
    let defect = tampered(|message, _| {
        if let WholeMessage::Stack(message) = message
            && let Message::Overlay(message) = message
            && matches!(&message.body, Body::Offer(offer) if offer.kind == OfferKind::Orphan)
            && message.epoch > 0
        {
            message.overlay = OverlayId(0);
        }
    });
    assert_found("flows", defect);
}

#[test]
#[ignore = "slow"]
fn finds_a_relay_that_keeps_no_frames() {
    let defect = configured(|config| {
        let buffers = &mut config.overlays.relay.buffers;
        (buffers.total_bytes, buffers.share_bytes) = (0, 2_048);
    });
    assert_found("lost-within-keep", defect);
}

#[test]
#[ignore = "slow"]
fn finds_a_dicast_that_never_evicts() {
    let defect = configured(|config| {
        config.dicast.liveness.member_silence = NEVER;
        config.dicast.liveness.member_silence_new = NEVER;
    });
    assert_found("hierarchy", defect);
}

#[test]
#[ignore = "slow"]
fn finds_a_market_that_counts_demand_twice() {
    let defect = tampered(|message, _| {
        if let WholeMessage::Stack(message) = message
            && let Message::Trader(message) = message
            && let cell::Message::Offer(offer) = message.as_mut()
        {
            offer.demand.0.iter_mut().for_each(|it| it.slots *= 2.0);
        }
    });
    assert_found("slots", defect);
}

#[test]
#[ignore = "slow"]
fn finds_a_holder_that_hides_its_full_disk() {
    assert_planted_found("copies", PlantedDefect::HidesFullDisk, |_, owners| {
        let site = owners.site.unwrap();
        site.full_disks.iter().any(|full| {
            full.during.end == Duration::MAX && site.updates.last() > Some(&full.during.start)
        })
    });
}

#[test]
#[ignore = "slow"]
fn finds_a_host_that_ignores_its_lease() {
    assert_planted_found("lease", PlantedDefect::IgnoresLease, |_, owners| {
        !owners.site.unwrap().is_origin_willing
    });
}

#[test]
#[ignore = "slow"]
fn finds_a_tunnel_that_never_resumes() {
    assert_planted_found(
        "needless-reset",
        PlantedDefect::NeverResumes,
        |plan, owners| {
            let ends = owners.connection.unwrap();
            plan.schedule.iter().any(|fault| {
                let separates =
                    fault.nodes.contains(&ends.client) != fault.nodes.contains(&ends.replica);
                let is_cut = matches!(fault.what, Disturbance::Cut | Disturbance::OneWayCut { .. });
                is_cut && separates && fault.lasts > DriverOptions::default().silence
            })
        },
    );
}

#[test]
#[ignore = "slow"]
fn finds_a_member_that_keeps_expelled_peers() {
    assert_planted_found(
        "expelled-peer",
        PlantedDefect::KeepsExpelledPeers,
        |_, owners| owners.expulsion.is_some(),
    );
}

#[test]
#[ignore = "slow"]
fn finds_a_node_that_serves_former_group_members() {
    assert_planted_found(
        "outsider",
        PlantedDefect::KeepsFormerGroupMembers,
        |_, owners| owners.expulsion.is_some(),
    );
}

#[test]
#[ignore = "slow"]
fn clients_of_faulty_agents_need_the_bypass() {
    use AgentFault::{DeadReplicas, EmptyLists, MuteAgent};
    let defect = configured(|config| config.overlays.site.cell.bypass_time = Duration::ZERO);
    for fault in [MuteAgent, EmptyLists, DeadReplicas] {
        let mut trial = SMALL;
        trial.faulty.push(fault);
        let wait_ms = |variant| trial.play(&trial.plan(0), variant).0.longest_wait_ms;
        assert!(wait_ms(Variant::default()) <= 5_000, "{fault:?}");
        assert!(wait_ms(defect) > 5_000, "{fault:?}");
    }
}

/// These seeds show their defects with the stack alone. Other traffic would change their timing.
fn assert_passes(seed: u64) -> WholeOutcome {
    let plan = SCENARIO.plan(seed);
    let (outcome, breaches) = SCENARIO.play(&plan, stack_only());
    assert!(
        breaches.is_empty(),
        "{}",
        SCENARIO.explain(&plan, stack_only(), breaches[0].clone())
    );
    outcome
}

#[test]
#[ignore = "slow"]
fn counts_a_node_that_restarts_before_its_eviction() {
    assert_passes(97);
}

#[test]
#[ignore = "slow"]
fn helper_forwards_for_a_root_with_a_later_epoch() {
    assert_passes(218);
}

#[test]
#[ignore = "slow"]
fn rival_roots_of_a_group_accept_each_others_frames() {
    assert_eq!(assert_passes(303).penalties, 0);
}

#[test]
#[ignore = "slow"]
fn relay_ignores_queued_flows_of_a_closed_overlay() {
    assert_passes(400);
}

/// The scenario runs these seeds too, but the owners' traffic changes their timing there.
#[test]
#[ignore = "slow: twelve networks"]
fn seeds_that_found_defects_pass_without_the_owners() {
    for seed in [
        200, 221, 283, 314, 403, 475, 820, 825, 954, 1881, 1913, 42077,
    ] {
        assert_eq!(assert_passes(seed).penalties, 0, "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn equal_seeds_give_equal_traces() {
    let run = |seed| SCENARIO.run(seed, RunOptions::default()).unwrap();
    assert_eq!(run(1), run(1));
    assert_ne!(run(1).trace_hash, run(2).trace_hash);
}
