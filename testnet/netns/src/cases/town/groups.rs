//! Groups whose members are in different homes. Each member must receive from all others.

use std::time::Duration;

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

/// As in a lively chat.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(5);

/// Members that keep sending until this is dropped.
pub(super) struct ActiveGroups {
    _tasks: JoinSet<()>,
    members: Vec<GroupMember>,
}

struct GroupMember {
    host: String,
    others: Vec<String>,
    progress: watch::Sender<MemberProgress>,
}

/// Deploys a group for each team.
pub(super) async fn deploy(bed: &Bed, teams: &[Vec<String>]) -> anyhow::Result<()> {
    let names: Vec<_> = teams.iter().map(|team| app_of(team)).collect();
    let specs: Vec<_> = names.iter().map(|name| (name.as_str(), SPEC)).collect();
    bed.deploy_specs(SERVER, &specs).await
}

impl ActiveGroups {
    /// All members attach at once.
    pub(super) fn start(teams: &[Vec<String>]) -> Self {
        let mut tasks = JoinSet::new();
        let mut members = Vec::new();
        for team in teams {
            for host in team {
                let others = team
                    .iter()
                    .filter(|other| *other != host)
                    .cloned()
                    .collect();
                let progress = watch::Sender::new(MemberProgress::default());
                tasks.spawn(run_member(host.clone(), app_of(team), progress.clone()));
                members.push(GroupMember {
                    host: host.clone(),
                    others,
                    progress,
                });
            }
        }
        Self {
            _tasks: tasks,
            members,
        }
    }

    /// Waits until each member has received a further message from all others of its group.
    pub(super) async fn next_round(&self) -> anyhow::Result<String> {
        let begun = Instant::now();
        for member in &self.members {
            member
                .progress
                .send_modify(|progress| progress.missing.clone_from(&member.others));
        }

        let mut failures = Failures::default();
        for GroupMember { host, progress, .. } in &self.members {
            let mut report = progress.subscribe();
            let ended =
                report.wait_for(|progress| progress.missing.is_empty() || progress.error.is_some());
            // The progress has the cause of a timeout.
            drop(timeout_at(begun + scaled(PATIENCE), ended).await);

            let MemberProgress { missing, error } = &*report.borrow();
            if let Some(error) = error {
                failures.add(host, error);
            } else if !missing.is_empty() {
                failures.add(host, format!("no message from {}", missing.join(" ")));
            }
        }

        failures.ensure_none()?;
        Ok(format!(
            "{} members received from their whole group in {:.1?}",
            self.members.len(),
            begun.elapsed()
        ))
    }
}

#[derive(Default)]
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
