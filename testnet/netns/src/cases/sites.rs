//! Sites whose holders are at homes, and whose visitors come to public gateways.

pub(super) mod browser;
pub(super) mod delegation;

use std::{fs, path::Path, process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use opus_harness::{errors, noise, printed, scaled};
use tokio::{
    process::Child,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    Bed, Fault, Home, Line, Nat,
    bed::{EVENTS, PATIENCE, POLL_INTERVAL, directory},
    run::Missing,
    sandbox,
};

const OWNER: &str = "a1";
const HOLDERS: [&str; 2] = ["b1", "c1"];
/// The upload of each home.
const UPLOAD_KBIT: u32 = 20_000;

/// Twenty visitors download a file that the gateway lacks. Then they do so without the homes.
pub(super) async fn cold(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    const FILE_BYTES: usize = 100_000_000;

    start(bed, &[0]).await?;
    fs::write(directory(OWNER).join("www/film"), noise(FILE_BYTES))?;
    deploy(bed).await?;
    for home in ["a", "b", "c"] {
        bed.net.fault(home, Fault::Loss(1))?;
    }

    let uploaded = |bed: &Bed| {
        HOLDERS
            .iter()
            .chain(&[OWNER])
            .map(|host| bed.sent_by(host))
            .sum::<anyhow::Result<u64>>()
    };
    let crowd = "seq 20 | xargs -P20 -n1 sh -c 'curl -sS localhost/film | cmp - ../a1/www/film'";
    let (begun, before) = (Instant::now(), uploaded(bed)?);
    bed.opus("p1", "gateway add site http://localhost --socket socket")
        .await?;
    timeout(scaled(limit), shell(bed, "p1", crowd)).await??;
    let took = begun.elapsed();

    let ratio = (uploaded(bed)? - before) as f64 / FILE_BYTES as f64;
    let result = format!("the homes sent {ratio:.3} times the file");
    ensure!(ratio <= 1.1, result);
    bed.note(result);

    for home in ["a", "b", "c"] {
        bed.net.fault(home, Fault::Cut)?;
    }
    timeout(scaled(limit), shell(bed, "p1", crowd)).await??;
    Ok(took)
}

/// One volunteer holds 500 sites. Returns the time of their deployment.
pub(super) async fn many(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    const AT_ONCE: usize = 20;
    const IDLE_TIME: Duration = Duration::from_secs(60);

    start(bed, &[0]).await?;
    let [holder, other] = HOLDERS;
    bed.stop(other).await?;
    let begun = Instant::now();
    for first in (0..500).step_by(AT_ONCE) {
        let mut commands = JoinSet::new();
        for site in first..first + AT_ONCE {
            let folder = directory(OWNER).join(format!("s{site}"));
            fs::create_dir(&folder)?;
            fs::write(folder.join("index.html"), site.to_string())?;
            let line = format!("--json deploy s{site} --name s{site} --copies 1 --socket socket");
            commands.spawn(bed.command(OWNER, &line)?.output());
        }

        for output in commands.join_all().await {
            let output = output?;
            ensure!(
                printed(&output).contains("\"holders\": 1"),
                "after {first} sites: {}",
                errors(&output)
            );
        }
        ensure!(begun.elapsed() < scaled(limit), "only {first} sites");
    }
    let took = begun.elapsed();

    for site in 0..500 {
        bed.opus(
            "p1",
            &format!("gateway add s{site} http://s{site}.localhost --socket socket"),
        )
        .await?;
        let page = shell(bed, "p1", &format!("curl -sS s{site}.localhost")).await?;
        ensure!(page == site.to_string(), "site {site}: {page}");
    }

    sleep(IDLE_TIME).await;
    let before = bed.usage(holder)?;
    sleep(IDLE_TIME).await;
    let after = bed.usage(holder)?;
    let rate = (after.bytes - before.bytes) / IDLE_TIME.as_secs();
    let busy = after
        .processor
        .saturating_sub(before.processor)
        .div_duration_f64(IDLE_TIME);
    let peak = format!(
        "awk '/VmHWM/ {{ print int($2 / 1024) }}' /proc/{}/status",
        bed.process_id(holder)?
    );
    let mib: u64 = shell(bed, holder, &peak).await?.parse()?;

    let result = format!("{mib} MiB; idle: {rate} B/s in and out, {busy:.3} cores");
    bed.ensure_no_ban()?;
    ensure!(mib <= 100 && rate <= 2_000, result);
    bed.note(result);
    Ok(took)
}

/// Starts the homes, and public hosts with these delays in each direction.
async fn start(bed: &mut Bed, delays_ms: &[u64]) -> anyhow::Result<()> {
    sandbox::mount_proc()?;
    for (index, &delay_ms) in delays_ms.iter().enumerate() {
        bed.net.public(&format!("p{}", index + 1), line(delay_ms))?;
    }
    for name in ["a", "b", "c"] {
        bed.net.home(&Home {
            line: line(10),
            ..Home::new(name, Nat::SamePort, 1)
        })?;
        bed.net.set_upload(name, Some(UPLOAD_KBIT))?;
    }
    bed.start_all().await?;
    // A new network has no relay at first (docs/reference/misses.md).
    for host in HOLDERS.into_iter().chain([OWNER]) {
        bed.relayed(host, PATIENCE).await?;
    }

    for host in HOLDERS {
        bed.opus(host, "limit --hosting all --socket socket")
            .await?;
    }
    fs::create_dir_all(directory(OWNER).join("www"))?;
    Ok(fs::write(directory(OWNER).join("www/index.html"), "page")?)
}

const fn line(delay_ms: u64) -> Line {
    Line {
        delay: Duration::from_millis(delay_ms),
        ..Line::V4
    }
}

async fn deploy(bed: &Bed) -> anyhow::Result<()> {
    let printed = bed
        .opus(OWNER, "--json deploy www --name site --socket socket")
        .await?;
    ensure!(printed.contains("\"holders\": 2"), "{printed}");
    Ok(())
}

/// Adds a public host that runs no node.
fn add_host(bed: &mut Bed, name: &str, delay_ms: u64) -> anyhow::Result<()> {
    bed.net.public(name, line(delay_ms))?;
    Ok(fs::create_dir_all(directory(name))?)
}

fn require(programs: &[&str]) -> Result<(), Missing> {
    match programs.iter().find(|program| !Path::new(program).exists()) {
        Some(program) => Err(Missing {
            what: format!("{program} is not installed"),
            required: "OPUS_REQUIRE_TOOLS",
        }),
        None => Ok(()),
    }
}

/// Runs a script in the host's directory, and returns its output.
async fn shell(bed: &Bed, host: &str, script: &str) -> anyhow::Result<String> {
    let mut command = bed.program(host, "sh".as_ref())?;
    let output = command
        .args(["-ec", script])
        .current_dir(directory(host))
        .output()
        .await?;
    ensure!(output.status.success(), "{script}: {}", errors(&output));
    Ok(printed(&output).trim().to_owned())
}

/// Repeats a script until it succeeds.
async fn retry(bed: &Bed, host: &str, script: &str) -> anyhow::Result<String> {
    let deadline = Instant::now() + scaled(PATIENCE);
    loop {
        let result = shell(bed, host, script).await;
        if result.is_ok() || Instant::now() > deadline {
            return result;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Starts a server, which ends when the result is dropped.
fn daemon(bed: &Bed, host: &str, line: &str) -> anyhow::Result<Child> {
    let mut command = bed.program(host, "sh".as_ref())?;
    command
        .args(["-c", &format!("exec {line} >>{EVENTS} 2>&1")])
        .current_dir(directory(host))
        .stdout(Stdio::null());
    command.spawn().context("cannot start nsenter")
}

/// Writes `server.pem` and `server.key` for the host's address.
async fn self_sign(bed: &Bed, host: &str) -> anyhow::Result<String> {
    let script = format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 \
         -keyout server.key -out server.pem -subj /CN=test -addext basicConstraints=CA:FALSE \
         -addext subjectAltName=IP:{}",
        bed.net.address(host, true)?
    );
    shell(bed, host, &script).await
}
