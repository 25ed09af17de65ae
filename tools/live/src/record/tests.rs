//! Recordings across gaps, restarts and write errors.

use std::{fs, path::Path};

use rustix::process::Signal;

use super::*;
use crate::{segment::testing::data, window::TrackView};

fn snapshot(numbers: &[u64], pending: usize, ended: bool) -> Arc<Snapshot> {
    let mut view = TrackView::holding(numbers.iter().map(|&it| (it, data(it, 100))));
    view.pending = pending;
    Arc::new(Snapshot {
        tracks: vec![view],
        ended,
        ..Snapshot::default()
    })
}

/// Returns a playlist as text such as `0 1 | 3 end`, and checks the files of its segments.
fn recorded(dir: &Path, name: &str) -> String {
    let playlist = m3u8_rs::parse_media_playlist_res(&fs::read(dir.join(name)).unwrap()).unwrap();
    let mut words = Vec::new();
    for segment in &playlist.segments {
        let number = segment.uri[3..].split('-').next().unwrap();
        let written = fs::read(dir.join(&segment.uri)).unwrap();
        assert_eq!(written, data(number.parse().unwrap(), 100));
        words.extend(segment.discontinuity.then_some("|"));
        words.push(number);
    }
    words.extend(playlist.end_list.then_some("end"));
    words.join(" ")
}

#[test]
fn crash_leaves_a_playable_copy_and_a_restart_continues() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    Archive::new(dir.into())
        .update(&snapshot(&[0, 1, 3], 0, false), false)
        .unwrap();
    assert_eq!(recorded(dir, "hi.m3u8"), "0 1 | 3");
    assert_eq!(recorded(dir, "hi.partial.m3u8"), "0 1 | 3 end");
    let journal = dir.join("hi/.journal");
    let cut = fs::read_to_string(&journal).unwrap() + "\n{\"event\":10,\"ent";
    fs::write(journal, cut).unwrap();

    Archive::new(dir.into())
        .update(&snapshot(&[2, 3, 4], 0, false), false)
        .unwrap();
    Archive::new(dir.into())
        .update(&snapshot(&[9], 0, false), true)
        .unwrap();
    assert_eq!(recorded(dir, "hi.m3u8"), "0 1 2 3 4 | 9 end");
    assert!(!dir.join("hi.partial.m3u8").exists());
}

#[test]
fn segment_that_a_power_cut_has_emptied_is_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, window) = (dir.path(), snapshot(&[0, 1], 0, false));
    Archive::new(dir.into()).update(&window, false).unwrap();
    let name = window.tracks[0].segments[1].info.file_name();
    fs::write(dir.join("hi").join(name), "").unwrap();

    Archive::new(dir.into()).update(&window, true).unwrap();
    assert_eq!(recorded(dir, "hi.m3u8"), "0 1 end");
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "needs namespaces"]
async fn full_disk_is_named_and_the_recording_resumes() {
    if !opus_harness::Namespaces::MOUNTS.enter().await {
        return;
    }

    let parent = tempfile::tempdir().unwrap();
    let mut mount = std::process::Command::new("mount");
    mount.args(["-t", "tmpfs", "-o", "size=1M", "none"]);
    assert!(mount.arg(parent.path()).status().unwrap().success());
    let filler = parent.path().join("filler");
    let fill = || fs::write(&filler, vec![0; 1 << 20]).unwrap_err();

    let dir = &parent.path().join("recording");
    let mut archive = Archive::new(dir.clone());
    archive.update(&snapshot(&[0], 0, false), false).unwrap();
    fill();
    let error = archive
        .update(&snapshot(&[0, 1], 0, false), false)
        .unwrap_err();
    assert!(error.to_string().contains("the disk is full"), "{error}");
    assert_eq!(recorded(dir, "hi.m3u8"), "0");

    fs::remove_file(&filler).unwrap();
    archive.update(&snapshot(&[1, 2], 0, false), false).unwrap();
    fill();
    archive
        .update(&snapshot(&[1, 2], 0, false), true)
        .unwrap_err();
    assert_eq!(recorded(dir, "hi.m3u8"), "0 1 2 end");

    // A mount point cannot be deleted.
    drop(archive);
    let mut unmount = std::process::Command::new("umount");
    assert!(unmount.arg(parent.path()).status().unwrap().success());
}

#[test]
fn restart_deletes_the_files_that_a_crash_has_cut() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, window) = (dir.path(), snapshot(&[0], 0, false));
    Archive::new(dir.into()).update(&window, false).unwrap();
    let cut = [".opus-writing-a", "hi/.opus-writing-b"].map(|name| dir.join(name));
    for path in &cut {
        fs::write(path, "half").unwrap();
    }

    Archive::new(dir.into()).update(&window, true).unwrap();
    assert!(cut.iter().all(|path| !path.exists()));
    assert_eq!(recorded(dir, "hi.m3u8"), "0 end");
}

#[tokio::test(start_paused = true)]
async fn reports_an_unwritable_directory_and_fetches_before_it_stops() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("recording");
    fs::write(&dir, "a file is in the way").unwrap();
    let (publisher, snapshots) = watch::channel(snapshot(&[0, 2], 1, false));
    let (status, mut state) = watch::channel(Status::default());
    let stop = CancellationToken::new();
    let retry = async || drop(publisher.send_replace(snapshot(&[0, 1, 2], 0, false)));
    let operator = async {
        state.wait_for(|it| it.error.is_some()).await.unwrap();
        // The signal of `ulimit -f` must not end the process.
        rustix::process::kill_process(rustix::process::getpid(), Signal::XFSZ).unwrap();
        fs::remove_file(&dir).unwrap();
        state
            .wait_for(|it| it.error.is_none() && it.segments == 2)
            .await
            .unwrap();
        stop.cancel();
    };
    tokio::join!(
        run(dir.clone(), snapshots, status, retry, stop.clone()),
        operator
    );
    assert_eq!(recorded(&dir, "hi.m3u8"), "0 1 2 end");
}

#[tokio::test(start_paused = true)]
async fn end_of_the_event_waits_a_while_for_missing_segments() {
    let dir = tempfile::tempdir().unwrap();
    let (_publisher, snapshots) = watch::channel(snapshot(&[0, 2], 1, true));
    let (status, mut state) = watch::channel(Status::default());
    let record = run(
        dir.path().into(),
        snapshots,
        status,
        async || (),
        CancellationToken::new(),
    );
    let check = async {
        state.changed().await.unwrap();
        assert_eq!(recorded(dir.path(), "hi.m3u8"), "0 | 2");
        tokio::time::sleep(2 * END_PATIENCE).await;
        assert_eq!(recorded(dir.path(), "hi.m3u8"), "0 | 2 end");
    };
    tokio::select! {
        () = record => panic!("the recorder stopped by itself"),
        () = check => {}
    }
}
