//! The hosts of a town, and the README's commands that make a network of them.

use std::time::Duration;

use anyhow::Context;
use opus_harness::scaled;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::{Bed, Home, Line, Nat, Start, Subcommand, bed::PATIENCE, sandbox};

/// The only public host.
pub(in crate::cases) const SERVER: &str = "p1";

/// Names of the homes. The router of every third one, from `c`, assigns random ports.
pub(in crate::cases) const HOMES: [&str; 20] = [
    "a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o", "s", "t", "u", "v",
    "w",
];

/// Pause between two starts, since all nodes share the processors.
const START_INTERVAL: Duration = Duration::from_millis(200);

/// The hosts in the homes.
pub(in crate::cases) struct Town {
    /// Ordered by home.
    pub(in crate::cases) members: Vec<String>,
}

impl Town {
    /// Adds the server and the homes, without nodes.
    pub(in crate::cases) fn build(
        bed: &mut Bed,
        homes: &[&'static str],
        hosts_per_home: u8,
    ) -> anyhow::Result<Self> {
        sandbox::mount_proc()?;
        bed.net.public(SERVER, Line::V4)?;

        let routers = [Nat::SamePort, Nat::SamePort, Nat::RandomPort];
        for (name, nat) in homes.iter().zip(routers.into_iter().cycle()) {
            bed.net.home(&Home::new(name, nat, hosts_per_home))?;
        }

        let members = bed.net.hosts().filter(|host| *host != SERVER);
        Ok(Self {
            members: members.map(str::to_owned).collect(),
        })
    }

    /// Runs `create`, `invite` and `join`. Does not wait for the members.
    pub(in crate::cases) async fn start(
        &self,
        bed: &mut Bed,
        start: impl Fn(&str) -> Start,
    ) -> anyhow::Result<()> {
        let create = Start {
            subcommand: Subcommand::Create,
            ..start(SERVER)
        };
        bed.start(SERVER, create).await?;
        let created = bed.lasts(PATIENCE, Duration::ZERO, |_, status| {
            let is_member = status.membership.as_deref() == Some("member");
            (!is_member || status.listen.is_empty()).then(|| "cannot invite".to_owned())
        });
        created.await?;

        let invite = format!("invite --uses {} --json", self.members.len());
        let invitation: Value = serde_json::from_str(&command(bed, SERVER, &invite).await?)?;
        let code = invitation["code"]
            .as_str()
            .context("`invite` prints no code")?;

        for host in &self.members {
            let subcommand = Subcommand::Join {
                code: code.to_owned(),
            };
            bed.spawn(
                host,
                Start {
                    subcommand,
                    ..start(host)
                },
            )?;
            sleep(START_INTERVAL).await;
        }
        Ok(())
    }

    /// All members but one.
    pub(super) fn others(&self, host: &str) -> Vec<String> {
        self.members
            .iter()
            .filter(|member| *member != host)
            .cloned()
            .collect()
    }

    /// Divides the members into `count` teams. Neighbours in a home are in different teams, and the
    /// teams begin in different parts of the town.
    pub(super) fn teams(&self, count: usize) -> Vec<Vec<String>> {
        let team = |number| {
            let mut hosts: Vec<_> = self
                .members
                .iter()
                .skip(number)
                .step_by(count)
                .cloned()
                .collect();
            let first = number % hosts.len();
            hosts.rotate_left(first);
            hosts
        };

        (0..count).map(team).collect()
    }
}

/// Runs a subcommand against the node on a host, and returns its output.
pub(in crate::cases) async fn command(bed: &Bed, host: &str, line: &str) -> anyhow::Result<String> {
    let output = timeout(
        scaled(PATIENCE),
        bed.opus(host, &format!("{line} --socket socket")),
    )
    .await;
    output.with_context(|| format!("{host}: {line}: no end"))?
}
