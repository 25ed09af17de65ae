//! A town: one server and 20 homes, set up with the README's commands and default settings.
//!
//! Each case prints its results as they arrive, continues after a miss, and returns the time until
//! all nodes counted each other.

use std::time::Duration;

use tokio::time::sleep;

use self::{
    feed::{COMPLETE, TIMED},
    results::Results,
    setup::{HOMES, SERVER, Town},
    shares::Share,
};
use crate::{Bed, Fault, Start, bed::PATIENCE};

pub(super) mod cost;
mod feed;
mod groups;
mod results;
pub(super) mod server;
pub(super) mod setup;
mod shares;
mod sites;

/// Limit until all receivers have joined a feed, among new nodes on faultless lines.
const JOIN_MAX: Duration = Duration::from_secs(15);

/// Groups, shares and sites that run at once, of each kind.
const APPS: usize = 10;

/// Rates of a home's line in `town-lossy`: VDSL.
const UP_KBIT_PER_S: u32 = 10_000;
const DOWN_KBIT_PER_S: u32 = 50_000;

/// Longer than the 8 s after which nodes notice a lost node.
const OUTAGE: Duration = Duration::from_secs(20);

pub(super) async fn small(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let results = Results::default();
    let town = Town::build(bed, &HOMES, 1)?;
    town.start(bed, |_| Start::plain()).await?;
    let formed = results.count(bed, "count", limit).await;

    results.require("specs", bed.deploy_specs("a1", &[("feed", COMPLETE)]).await);
    let feed = feed::complete(bed, &town, "feed", "a1", JOIN_MAX);
    results.check("feed", feed).await;
    results
        .check("share", shares::run(bed, &[Share::for_all(&town)]))
        .await;

    results.finish(bed).map(|()| formed)
}

pub(super) async fn large(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let results = Results::default();
    let town = Town::build(bed, &HOMES, 3)?;
    town.start(bed, |_| Start::plain()).await?;
    let formed = results.count(bed, "count", limit).await;
    results.require("idle", cost::idle(bed, &town, &results).await);

    let specs = [("feed", COMPLETE), ("stream", TIMED)];
    results.require("specs", bed.deploy_specs("a1", &specs).await);
    let feed = feed::complete(bed, &town, "feed", "a1", JOIN_MAX);
    results.check("feed", feed).await;

    // A server has a machine of its own, and would get only a sixtieth of these cores at a peak.
    for host in &town.members {
        bed.lower_priority(host)?;
    }

    let teams = town.teams(APPS);
    let shares = Share::for_teams(&teams);
    results.require("specs of groups", groups::deploy(bed, &teams).await);
    let groups = groups::ActiveGroups::start(&teams);
    let _connections = tokio::join!(
        results.check("groups", groups.next_round()),
        results.check("shares", shares::run(bed, &shares)),
        results.check("sites", sites::run(bed, &teams)),
    );

    // Their start saturates two cores, on which no deadline holds. So the stream begins afterwards.
    sleep(cost::WARM_UP).await;
    let others = async {
        tokio::join!(
            results.check("groups during the stream", groups.next_round()),
            results.check("shares during the stream", shares::connect(bed, &shares)),
            results.check("sites during the stream", sites::visit(bed, &teams)),
        )
    };
    let stream = Box::pin(feed::timed_during(bed, &town, "stream", others));
    results.check("timed stream", stream).await;

    results.finish(bed).map(|()| formed)
}

pub(super) async fn lossy(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let results = Results::default();
    let town = Town::build(bed, &HOMES, 1)?;
    for home in HOMES {
        bed.net.set_upload(home, Some(UP_KBIT_PER_S))?;
        bed.net.set_download(home, DOWN_KBIT_PER_S)?;
        bed.net.fault(home, Fault::Loss(1))?;
    }
    town.start(bed, |_| Start::plain()).await?;
    let formed = results.count(bed, "count", limit).await;

    let shares = [Share::for_all(&town)];
    two_feeds(bed, &town, &results, ["a1", "f1"]).await;
    results.check("share", shares::run(bed, &shares)).await;

    bed.crash(SERVER).await?;
    sleep(OUTAGE).await;
    bed.restart(SERVER).await?;

    results.count(bed, "count after the restart", limit).await;
    two_feeds(bed, &town, &results, ["b1", "i1"]).await;
    results
        .check("share after the restart", shares::connect(bed, &shares))
        .await;

    results.finish(bed).map(|()| formed)
}

/// Each source deploys a feed, and both send to all other members at once.
async fn two_feeds(bed: &Bed, town: &Town, results: &Results, sources: [&str; 2]) {
    let [first, second] = sources.map(async |source| {
        let app = format!("feed-{source}");
        results.require("specs", bed.deploy_specs(source, &[(&app, COMPLETE)]).await);

        let feed = feed::complete(bed, town, &app, source, PATIENCE);
        results.check(&format!("feed from {source}"), feed).await;
    });

    tokio::join!(first, second);
}
