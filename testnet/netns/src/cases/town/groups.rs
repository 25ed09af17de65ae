//! Groups whose members are in different homes. Each member must receive from all others.

use std::{fmt, time::Duration};

use anyhow::{Context, bail};
use opus_harness::scaled;
use opus_ipc::{
    client::Client,
    message::{As, AttachParams, FramesRecv, FramesSend},
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use super::{results::Failures, setup::SERVER};
use crate::{
    Bed,
    bed::{PATIENCE, socket},
};

const SPEC: &str = "kind = \"multi-sender\"\nversion = 1\n[sla]\nreliability = 1.0\n";

const MESSAGE_INTERVAL: Duration = Duration::from_secs(1);

/// Members that keep sending until this is dropped.
pub(super) struct ActiveGroups {
    members: JoinSet<()>,
    took: Duration,
}

impl fmt::Display for ActiveGroups {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { members, took } = self;
        write!(
            formatter,
            "{} members received from their whole group in {took:.1?}",
            members.len()
        )
    }
}

/// Deploys a group for each team.
pub(super) async fn deploy(bed: &Bed, teams: &[Vec<String>]) -> anyhow::Result<()> {
    let names: Vec<_> = teams.iter().map(|team| app_of(team)).collect();
    let specs: Vec<_> = names.iter().map(|name| (name.as_str(), SPEC)).collect();
    bed.deploy_specs(SERVER, &specs).await
}

/// All members attach at once.
pub(super) async fn run(teams: &[Vec<String>]) -> anyhow::Result<ActiveGroups> {
    let begun = Instant::now();
    let mut members = JoinSet::new();
    let mut reports = Vec::new();
    for team in teams {
        for host in team {
            let missing = team
                .iter()
                .filter(|other| *other != host)
                .cloned()
                .collect();
            let (progress, report) = watch::channel(MemberProgress {
                missing,
                error: None,
            });
            members.spawn(run_member(host.clone(), app_of(team), progress));
            reports.push(report);
        }
    }

    let mut failures = Failures::default();
    for (host, mut report) in teams.iter().flatten().zip(reports) {
        let complete = report.wait_for(|progress| progress.missing.is_empty());
        // The progress has the cause of either error.
        drop(timeout_at(begun + scaled(PATIENCE), complete).await);

        let MemberProgress { missing, error } = &*report.borrow();
        if let Some(error) = error {
            failures.add(host, error);
        } else if !missing.is_empty() {
            failures.add(host, format!("no message from {}", missing.join(" ")));
        }
    }

    failures.ensure_none()?;
    Ok(ActiveGroups {
        members,
        took: begun.elapsed(),
    })
}

struct MemberProgress {
    /// Hosts from which no message has arrived.
    missing: Vec<String>,
    /// The cause of the member's end.
    error: Option<anyhow::Error>,
}

fn app_of(team: &[String]) -> String {
    format!("group-{}", team[0])
}

async fn run_member(host: String, app: String, progress: watch::Sender<MemberProgress>) {
    let error = exchange(&host, &app, &progress).await.err();
    progress.send_modify(|progress| progress.error = error);
}

/// Sends the host's name and receives those of the others, until an error occurs.
async fn exchange(
    host: &str,
    app: &str,
    progress: &watch::Sender<MemberProgress>,
) -> anyhow::Result<()> {
    let client = Client::connect(&[socket(host)], "testbed").await?;
    let attached = client.call(&AttachParams::new(app, As::Peer)).await;
    let att = attached.context("cannot attach")?.att;
    let mut frames = client
        .watch(&FramesRecv {
            att,
            flow: None,
            credit: None,
        })
        .await?;

    let send = async {
        let message = FramesSend::of(att, vec![host.as_bytes().to_vec().into()], false);
        loop {
            if let Err(error) = client.call(&message).await
                && error.fault().is_none_or(|fault| fault.retry_ms.is_none())
            {
                bail!("cannot send: {error}");
            }
            sleep(MESSAGE_INTERVAL).await;
        }
    };
    let receive = async {
        while let Some(frame) = frames.next().await {
            let sender = frame?.data;
            progress
                .send_modify(|progress| progress.missing.retain(|host| sender != host.as_bytes()));
        }
        bail!("the frames have ended")
    };

    tokio::select! {
        result = send => result,
        result = receive => result,
    }
}
