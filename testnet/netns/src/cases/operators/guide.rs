//! Runs the commands of the guide as it prints them, and reads the results as an operator does.

use std::{fs, time::Duration};

use anyhow::{Context, bail, ensure};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::{
    Bed, Start, Subcommand,
    bed::{PATIENCE, POLL_INTERVAL, directory},
    cases::town::setup::command,
};

const PAGE: &str = include_str!("../../../../../docs/guides/operators.md");

pub(in crate::cases) const SERVER: &str = "p1";

/// The commands of one section.
pub(in crate::cases) struct Guide {
    /// Without `opus-node` and the comment, each with whether it has run.
    lines: Vec<(&'static str, bool)>,
    /// The values of `CODE` and `OLD`.
    pub(in crate::cases) code: String,
    pub(in crate::cases) old_server: String,
}

impl Guide {
    pub(in crate::cases) fn section(title: &str) -> anyhow::Result<Self> {
        Self::section_of(PAGE, title)
    }

    pub(in crate::cases) fn section_of(page: &'static str, title: &str) -> anyhow::Result<Self> {
        let section = page
            .split("\n## ")
            .find(|section| section.starts_with(title));
        let block = section.and_then(|section| section.split("```").nth(1));
        let block = block.with_context(|| format!("the guide has no commands under {title:?}"))?;

        let lines = block.lines().filter_map(|line| {
            line.split(" #")
                .next()?
                .trim()
                .trim_start_matches("sudo ")
                .strip_prefix("opus-node ")
        });
        Ok(Self {
            lines: lines.map(|line| (line, false)).collect(),
            code: String::new(),
            old_server: String::new(),
        })
    }

    /// Returns the first line with this `start` that has not run, or else one that has.
    pub(in crate::cases) fn take(&mut self, start: &str) -> anyhow::Result<String> {
        let matching = self
            .lines
            .iter_mut()
            .filter(|(line, _)| line.starts_with(start));
        let found = matching.min_by_key(|(_, has_run)| *has_run);
        let (line, has_run) = found.with_context(|| format!("the guide lacks `{start}`"))?;
        *has_run = true;

        let line = line.replace("OLD", &self.old_server);
        Ok(line.replace("CODE", self.code.trim()))
    }

    /// Runs that line, and returns its output.
    pub(in crate::cases) async fn run(
        &mut self,
        bed: &mut Bed,
        host: &str,
        start: &str,
    ) -> anyhow::Result<String> {
        let line = self.take(start)?;
        let mut words = line.split(' ').map(str::to_owned);
        let subcommand = match words.next().as_deref() {
            Some("run") => Subcommand::Run,
            Some("create") => Subcommand::Create,
            Some("join") => Subcommand::Join {
                code: words.next().context("`join` needs a code")?,
            },
            Some("restore") => return restore(bed, host, &line).await,
            Some("drain") => {
                command(bed, host, &line).await?;
                return bed.ended(host).await.map(|_| String::new());
            }
            _ => return command(bed, host, &line).await,
        };

        let start = Start {
            subcommand,
            flags: words.collect(),
            ..Start::plain()
        };
        bed.start(host, start).await.map(|()| String::new())
    }

    /// Errors: a command of the section has not run.
    pub(in crate::cases) fn finish(self) -> anyhow::Result<()> {
        let skipped = self.lines.iter().find(|(_, has_run)| !has_run);
        ensure!(skipped.is_none(), "the case skips {skipped:?}");
        Ok(())
    }
}

/// Creates the network at the server, and admits each host with its label.
pub(in crate::cases) async fn found(
    bed: &mut Bed,
    start: Start,
    members: &[(&str, &str)],
) -> anyhow::Result<()> {
    let create = Start {
        subcommand: Subcommand::Create,
        ..start.clone()
    };
    bed.start(SERVER, create).await?;
    admit(bed, &start, members).await
}

pub(in crate::cases) async fn admit(
    bed: &mut Bed,
    start: &Start,
    members: &[(&str, &str)],
) -> anyhow::Result<()> {
    for (host, label) in members {
        let code = command(bed, SERVER, &format!("invite --label {label}")).await?;
        let join = Start {
            subcommand: Subcommand::Join {
                code: code.trim().to_owned(),
            },
            ..start.clone()
        };
        bed.start(host, join).await?;
    }
    bed.ready().await?;

    for (host, _) in members {
        bed.relayed(host, PATIENCE).await?;
    }
    Ok(())
}

/// Waits until `members` at `host` shows each name as `online`, `offline` or `expelled`.
pub(in crate::cases) async fn lists(
    bed: &Bed,
    host: &str,
    expected: &[(&str, &str)],
    limit: Duration,
) -> anyhow::Result<()> {
    let began = Instant::now();
    for (name, state) in expected {
        loop {
            let shown = state_of(bed, host, name).await?;
            if shown == *state {
                break;
            }
            ensure!(
                began.elapsed() < limit,
                "{host} lists {name} as {shown}, not as {state}"
            );
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// The state of the first machine with this name. Members come before former ones.
pub(in crate::cases) async fn state_of(
    bed: &Bed,
    host: &str,
    name: &str,
) -> anyhow::Result<&'static str> {
    let list: Value = serde_json::from_str(&command(bed, host, "members --json").await?)?;
    let mut members = list["members"].as_array().into_iter().flatten();

    Ok(match members.find(|member| member["name"] == name) {
        None => "absent",
        Some(member) if member["state"] == "expelled" => "expelled",
        Some(member) if member["online"] == true => "online",
        Some(_) => "offline",
    })
}

/// Waits until `status` at `host` has these `words`. It must never speak of a split meanwhile.
pub(in crate::cases) async fn says(
    bed: &Bed,
    host: &str,
    words: &str,
    limit: Duration,
) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let status = command(bed, host, "status").await?;
        if status.contains(words) {
            return Ok(());
        }
        if began.elapsed() > limit || status.contains("split") {
            bail!("{host} does not say {words:?}:\n{status}");
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The disk of the host dies.
pub(in crate::cases) fn wipe(host: &str) -> anyhow::Result<()> {
    for dir in [".config", "data"] {
        fs::remove_dir_all(directory(host).join(dir))?;
    }
    Ok(())
}

/// No node has run at the host, so the bed has no command for it yet.
async fn restore(bed: &Bed, host: &str, line: &str) -> anyhow::Result<String> {
    let mut command = bed.program(host, bed.tested_program())?;
    command.args(line.split(' ')).args(["--data-dir", "data"]);
    let output = command.current_dir(directory(host)).output().await?;

    ensure!(
        output.status.success(),
        "{host}: {line}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::new())
}
