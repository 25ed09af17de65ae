//! The earnings of leases survive a restart, and a corrupt ledger is reported.

use std::fs;

use opus_apps::{AppRef, overlay_of};
use opus_config::{identity::Identity, state::StateDir};
use opus_core::OverlayId;
use opus_ipc::message::{AppList, NodeUsage, UsageBy};
use opus_market::{
    Bidder, Cell, Money, Region,
    exchange::wire::Slots,
    ledger::{LeaseUsage, Signer},
};
use opus_runtime::ledger::Ledger;

use super::bench::{Bench, Node, assert_has, code, errors};

/// Two slots for a whole epoch at 0.25 per second.
fn used(app: OverlayId, lease: u64, epoch: u64) -> LeaseUsage {
    LeaseUsage {
        lease,
        bidder: Bidder {
            region: Region {
                cell: Cell(0xab),
                part: 0,
            },
            app,
        },
        epoch,
        ended: false,
        slots: Slots(2),
        slot_ms: 20_000,
        price: Money(250_000),
        promised: 900,
        served: 100,
        in_time: 95,
        bytes: 1_000,
    }
}

/// Writes ledger entries in place of a market: three epochs of one application, one of another.
async fn earn(node: &Node, network: &str, app: OverlayId) {
    let dir = StateDir::open(&node.dir.join("d")).unwrap();
    let identity = Identity::load(&dir.path().join("identity.key")).unwrap();
    let (ledger, report) = Ledger::open(&dir, identity.secret(), network);
    assert_eq!(report, None);
    let agent = Signer::new(&[1; 32], network);
    let mut ended = ledger.ended();
    for epoch in 1..=3 {
        let mut all = vec![used(app, 1, epoch)];
        all.extend((epoch == 2).then(|| used(OverlayId(5), 2, epoch)));
        ledger.append(epoch, all).unwrap();
        ended.changed().await.unwrap();
        let head = ended.borrow_and_update().unwrap().head;
        let seal = agent.seal(&identity.node(), epoch, head);
        ledger.seal(seal).unwrap();
    }
    assert_eq!(ledger.flush().await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_survives_restart_and_corruption_is_reported() {
    let bench = Bench::new();
    let mut node = bench.local("n", "").await;
    let nothing = node.ask(&NodeUsage::default()).await;
    assert!(nothing.is_empty());
    bench.deploy_film("n").await;
    let apps = node.ask(&AppList::default()).await;
    let film = apps[0].app.clone();
    let app: AppRef = film.parse().unwrap();
    let overlay = overlay_of(&app.name, &app.owner.unwrap());
    let network = node.status().await.network;
    node.stop().await;
    earn(&node, &network, overlay).await;

    node.start().await;
    let by_epoch = NodeUsage {
        app: Some(film.clone()),
        by: Some(UsageBy::Epoch),
        since: Some(2),
    };
    let lines = node.ask(&by_epoch).await;
    let epochs: Vec<_> = lines
        .iter()
        .map(|line| (line.epoch, line.credits))
        .collect();
    assert_eq!(epochs, [(Some(2), 5.0), (Some(3), 5.0)]);
    // The ledger stores only overlay ids; the deployed spec provides the name.
    bench.json("--socket n/s app deploy film.app").await;
    let all = bench.json("--socket n/s usage").await;
    assert_eq!(all[0]["app"], "#0000000000000005");
    assert_eq!(
        (&all[1]["app"], &all[1]["credits"]),
        (&film.into(), &15.0.into())
    );
    let shown = bench.text("--socket n/s usage film --by region").await;
    assert_has(&shown, "ab.0");
    assert_has(&shown, "15.000000");
    let refused = bench.run("--socket n/s usage nobody").await;
    assert_eq!(code(&refused), 1, "{}", errors(&refused));

    node.kill().await;
    let path = node.dir.join("d/ledger");
    let mut bytes = fs::read(&path).unwrap();
    let last = bytes.len() - 1;
    bytes[last] ^= 1;
    fs::write(&path, bytes).unwrap();
    node.start().await;
    let log = node.log();
    assert_has(&log, "the ledger was corrupt after record 6");
    let all = bench.json("--socket n/s usage").await;
    assert_eq!(all.as_array().map(Vec::len), Some(2));
}
