//! `send` and `receive` among homes.

pub(crate) mod faults;
pub(super) mod speed;

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, ensure};
use opus_harness::{errors, noise};
use tokio::{process::Child, time::Instant};

use super::{
    MB,
    town::setup::{HOMES, SERVER, Town},
};
use crate::{Bed, Fault, Home, Line, Nat, Start, bed::directory, space::feed};

/// The lines of the homes in `send-town`.
const UP_KBIT_PER_S: u32 = 10_000;
const DOWN_KBIT_PER_S: u32 = 50_000;

/// Two homes whose routers assign random ports have only the server's circuit.
pub(super) async fn relayed(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let homes = ["a", "b"].map(|name| Home::new(name, Nat::RandomPort, 1));
    bed.build(1, Line::V4, &homes)?;
    bed.start_all().await?;
    write_folder(&directory("a1").join("work"), 2 * MB, 50)?;

    let took = transfer(bed, "a1", &["b1".to_owned()], "work", "").await?;
    ensure!(!bed.is_direct("a1", "b1").await?, "the homes have met");
    ensure_same(
        &directory("a1").join("work"),
        &directory("b1").join("in/work"),
    )?;
    Ok(took)
}

/// A home sends to 19 others, of which six can meet no other home.
pub(super) async fn town(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    const BYTES: usize = 20 * MB;
    let town = Town::build(bed, &HOMES, 1)?;
    town.start(bed, |_| Start::plain()).await?;
    bed.ready().await?;
    for home in HOMES {
        bed.net.set_upload(home, Some(UP_KBIT_PER_S))?;
        bed.net.set_download(home, DOWN_KBIT_PER_S)?;
        bed.net.fault(home, Fault::Loss(1))?;
    }

    // Every third home has random ports. They would get all their pieces from the sender.
    let (meeting, apart): (Vec<_>, Vec<_>) = (1..HOMES.len()).partition(|number| number % 3 != 2);
    let hosts_of = |numbers: &[usize]| numbers.iter().map(|&at| town.members[at].clone()).collect();
    let (meeting, apart): (Vec<String>, Vec<String>) = (hosts_of(&meeting), hosts_of(&apart));

    write_folder(&directory("a1").join("large"), BYTES, 50)?;
    let before = bed.sent_by("a1")?;
    let took = transfer(bed, "a1", &meeting, "large", "").await?;
    let copies = (bed.sent_by("a1")? - before) as f64 / BYTES as f64;
    bed.note(format!("{copies:.2} copies for {} homes", meeting.len()));

    write_folder(&directory("a1").join("small"), MB, 50)?;
    let all = [&meeting[..], &apart, &[SERVER.to_owned()]].concat();
    let with_all = transfer(bed, "a1", &all, "small", "").await?;
    bed.note(format!("1 MB to all {}: {with_all:.1?}", all.len()));

    for (name, hosts) in [("large", meeting), ("small", all)] {
        for host in hosts {
            ensure_same(
                &directory("a1").join(name),
                &directory(&host).join("in").join(name),
            )?;
        }
    }
    ensure!(copies <= 1.5, "the sender has uploaded too much");
    Ok(took)
}

/// Sends `path` into the folder `in` of each receiver. Returns the time until `send` has ended.
async fn transfer(
    bed: &mut Bed,
    from: &str,
    to: &[String],
    path: &str,
    flags: &str,
) -> anyhow::Result<Duration> {
    let mut commands = start_transfer(bed, from, to, path, flags).await?;
    let began = Instant::now();
    succeeds(commands.remove(0)).await?;
    let took = began.elapsed();

    for receive in commands {
        succeeds(receive).await?;
    }
    Ok(took)
}

/// Returns `send`, and then each `receive`.
async fn start_transfer(
    bed: &mut Bed,
    from: &str,
    to: &[String],
    path: &str,
    flags: &str,
) -> anyhow::Result<Vec<Child>> {
    let (sender, mut ids) = (id_of(bed, from).await?, Vec::new());
    for host in to {
        ids.push(id_of(bed, host).await?);
    }

    let mut commands = Vec::new();
    for host in to {
        commands.push(start(
            bed,
            host,
            &format!("receive in --from {sender} {flags}"),
        )?);
    }
    commands.insert(
        0,
        start(bed, from, &format!("send {path} --to {}", ids.join(",")))?,
    );
    Ok(commands)
}

fn start(bed: &Bed, host: &str, line: &str) -> anyhow::Result<Child> {
    let mut command = bed.command(host, &format!("{} --socket socket", line.trim()))?;
    Ok(command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?)
}

async fn succeeds(command: Child) -> anyhow::Result<()> {
    let output = command.wait_with_output().await?;
    ensure!(
        output.status.success(),
        "{}: {}",
        output.status,
        errors(&output)
    );
    Ok(())
}

async fn id_of(bed: &mut Bed, host: &str) -> anyhow::Result<String> {
    let status = bed.status(host).await;
    Ok(status
        .with_context(|| format!("{host} does not answer"))?
        .peer_id)
}

/// Writes one file of `bytes`, and so many `small` ones.
fn write_folder(path: &Path, bytes: usize, small: usize) -> anyhow::Result<()> {
    fs::create_dir_all(path)?;
    fs::write(path.join("large"), noise(bytes))?;
    for number in 0..small {
        fs::write(path.join(number.to_string()), noise(10 * number))?;
    }
    Ok(())
}

fn ensure_same(sent: &Path, copy: &Path) -> anyhow::Result<()> {
    let compared = feed(Command::new("diff").arg("-rq").args([sent, copy]), "");
    compared.with_context(|| format!("{} differs", copy.display()))
}
