//! Prepares programs: compiles hosted components, and fetches the WebAssembly that specs name.

use std::{fs, io, path::PathBuf, time::Duration};

use opus_apps::ContentKind;
use opus_config::state::{self, Priority};
use opus_fetch::Digest;
use opus_runtime::hosting::Held;
use tokio::{
    io::AsyncReadExt as _,
    sync::watch,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{
    Runner,
    desired::{Grant, ProgramSource},
    launch::Launch,
    process,
    slot::COMPILER_SLOTS,
    tenant::Tenant,
    usage::{self, Excess},
};
use crate::sys::{self, Signal};

/// The largest component takes 80 s of a fast core. This allows for slow and busy machines.
const COMPILE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum size of compiled code, bytes: eight times the largest component.
const COMPILED_BYTES_MAX: u64 = 512 << 20;
/// Maximum length of the compiler's message, bytes.
const MESSAGE_BYTES_MAX: u64 = 4 << 10;
/// Minimum pause after a failure. The cause, such as a full disk, may pass.
const RETRY_MIN: Duration = Duration::from_secs(30);
/// The pause is at least this many times as long as the attempt, which bounds its cost.
const RETRY_FACTOR: u32 = 10;

/// Prepares each hosted release of `grants`, until they end.
pub(super) async fn releases(tenant: &Tenant, mut grants: watch::Receiver<Option<Grant>>) {
    loop {
        let Some(Grant { source, .. }) = grants.borrow_and_update().clone() else {
            return;
        };
        tokio::select! {
            Some(()) = attempt(tenant, &source) => {}
            _ = grants.wait_for(|now| now.as_ref().is_none_or(|it| it.source != source)) => {}
        }
    }
}

/// Prepares a release, and waits until that is due again. `None`: `source` is not hosted.
async fn attempt(tenant: &Tenant, source: &ProgramSource) -> Option<()> {
    let ProgramSource::Hosted(held, host) = source else {
        return None;
    };
    let runner = &tenant.runner;
    let started = runner.now();
    let result = match (held.kind, host.clone()) {
        (ContentKind::Site, _) => Ok(()),
        (ContentKind::Wasm, Ok(host)) => {
            repair(tenant, held).await;
            compile(runner, held.clone(), host).await
        }
        (ContentKind::Wasm, Err(why)) => Err(io::Error::other(why)),
    };
    let hosting = runner.0.handle.hosting();
    if let Err(error) = result {
        tenant.report(&format!("cannot prepare its release: {error}"));
        hosting.prepared(tenant.app.overlay, held.manifest, Err(error.to_string()));
        sleep(RETRY_MIN.max((runner.now() - started) * RETRY_FACTOR)).await;
    } else {
        let release = Some((held.kind, held.manifest));
        if tenant.state.borrow().release != release {
            tenant.state.send_modify(|it| it.release = release);
        }
        hosting.prepared(tenant.app.overlay, held.manifest, Ok(()));
        tenant.recheck.notified().await;
    }
    Some(())
}

/// Replaces the damaged pieces of a component. The compiler reports those that stay missing.
async fn repair(tenant: &Tenant, held: &Held) -> Option<()> {
    let hosting = tenant.runner.0.handle.hosting();
    let mut verified = 0;

    // The index names the pages, and these name the other pieces.
    loop {
        let (dir, manifest) = (held.dir.clone(), held.manifest);
        let pieces = spawn_blocking(move || dir.inventory(manifest))
            .await
            .ok()?
            .ok()?
            .pieces;
        for (piece, _) in pieces.get(verified..).filter(|rest| !rest.is_empty())? {
            hosting
                .obtain(tenant.app.overlay, piece.digest)
                .await
                .then_some(())?;
        }
        verified = pieces.len();
    }
}

/// Compiles a component in a confined process, and stores the result next to its pieces.
async fn compile(runner: &Runner, held: Held, host: PathBuf) -> io::Result<()> {
    let _turn = runner.0.compiler.lock().await;
    // A cancelled attempt may still be storing its output, so each has its own directory.
    fs::create_dir_all(runner.root())?;
    let directory = tempfile::tempdir_in(runner.root())?;
    let files = directory.path();
    let launch = Launch {
        slots: COMPILER_SLOTS,
        slots_max: COMPILER_SLOTS,
        disk_bytes: COMPILED_BYTES_MAX.min(runner.0.dir.limit_bytes()),
        ..Launch::hosted(host, "--compile", &held.dir, held.manifest)
    };
    let command = launch.command(files);
    let (mut child, _bar) = runner.spawner()?.spawn(command).await?;
    let limits = || Some((launch.slots, launch.disk_bytes));
    let exceeded = usage::exceeded(process::pid(&child), files.into(), limits, runner.clock());
    let too_large = "the compiled component exceeds limits.disk or 512 MiB";
    let status = tokio::select! {
        status = timeout(COMPILE_TIMEOUT, child.wait()) => {
            status.map_err(|_| io::Error::other("compiling takes more than 10 minutes"))??
        }
        excess = exceeded => return Err(io::Error::other(match excess {
            Excess::Memory => "compiling needs more than 2 GiB of memory",
            Excess::Files => too_large,
        })),
    };
    if let Some(errors) = child.stderr.take().filter(|_| !status.success()) {
        let mut text = Vec::new();
        errors
            .take(MESSAGE_BYTES_MAX)
            .read_to_end(&mut text)
            .await?;
        let text = String::from_utf8_lossy(&text);
        return Err(io::Error::other(match sys::exit_signal(status) {
            None => text.trim().to_owned(),
            Some(signal) if signal == Signal::XFSZ.as_raw() => too_large.to_owned(),
            Some(_) => format!(
                "the compiler ended ({status}), possibly for lack of memory{}",
                ceiling_note()
            ),
        }));
    }
    let output = files.join("compiled");
    // Without a file, the stored result is still valid.
    let Some(file) = output.symlink_metadata().ok().filter(fs::Metadata::is_file) else {
        return Ok(());
    };
    let bytes = usize::try_from(file.len()).map_err(io::Error::other)?;
    let write = move || {
        fs::File::open(&output)?.sync_all()?;
        fs::rename(
            &output,
            held.dir.compiled(&held.dir.manifest(&held.manifest)?),
        )
    };
    store(runner, bytes, write).await
}

fn ceiling_note() -> String {
    let ceiling = crate::service::memory_ceiling().map(|ceiling| ceiling.bytes >> 20);
    ceiling.map_or_else(String::new, |mib| {
        format!("; MemoryMax is {mib} MiB, so run `limit --hosting own` and `service install`")
    })
}

/// Writes a WebAssembly program to `path`, fetching it if necessary.
pub(super) async fn fetch(runner: &Runner, digest: Digest, path: PathBuf) -> io::Result<()> {
    let asked = runner.0.handle.ask(move |core| core.fetch(digest));
    let Ok(Some(program)) = asked.await.map_err(io::Error::other)?.await else {
        let why = format!("cannot fetch its program {digest} from any node");
        return Err(io::Error::other(why));
    };
    store(runner, program.len(), move || state::write(&path, &program)).await
}

/// Runs `write` if `limits.disk` has room for its `bytes`.
async fn store(
    runner: &Runner,
    bytes: usize,
    write: impl Fn() -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let dir = runner.0.dir.clone();
    let written = spawn_blocking(move || dir.with_room(bytes, Priority::Ordinary, write)).await?;
    written.map_err(|error| io::Error::other(format!("cannot store its program: {error}")))
}
