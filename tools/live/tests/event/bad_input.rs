//! Faults of the encoder, the disk and the clock: the event continues, or a message says why.

use std::fs;

use crate::{
    bench::{is_isolated, require_programs, run, until},
    encoder::{Delivery, Encoder, verify},
    http::offers,
    machine::{Network, Setup},
    viewer::{Played, Viewer},
};

const HOUR_S: i64 = 3_600;

#[test]
#[ignore = "slow; only waits"]
fn event_survives_windows_playlists_and_encoder_restarts() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        encoder.output().is_windows = true;
        let studio = network.machine("studio").await;
        let source = studio.source(&encoder.url).await;
        let volunteer = network.machine("volunteer").await;
        let relay = volunteer.relay(&source.app, "").await;
        let viewers = [Viewer::at(&relay.url, "hi"), Viewer::at(&relay.url, "lo")];
        for viewer in &viewers {
            viewer.plays_all_until(encoder.serial() + 1).await;
        }

        // The second restart comes so early that the playlist looks almost unchanged.
        for _ in 0..2 {
            let restart = {
                let mut output = encoder.output();
                output.restart();
                output.serial
            };
            for viewer in &viewers {
                // The restart may delete a segment before the source has read it.
                let played = viewer.reaches(restart + 2).await;
                let serials = played.iter().filter_map(|it| it.serial);
                assert!(serials.is_sorted_by(|a, b| a < b), "{played:?}");
                let is_old = |it: &Played| it.serial.is_some_and(|it| it < restart);
                let mut new = played.iter().rev().take_while(|it| !is_old(it));
                assert!(new.clone().any(|it| it.serial == Some(restart)));
                assert!(new.any(|it| it.follows_discontinuity), "{played:?}");
            }
        }
    });
}

#[test]
#[ignore = "slow; only waits"]
fn event_continues_after_segments_that_never_arrive() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let studio = network.machine("studio").await;
        let mut source = studio.source(&encoder.url).await;
        let volunteer = network.machine("volunteer").await;
        let relay = volunteer.relay(&source.app, "").await;
        let viewer = Viewer::at(&relay.url, "hi");
        let first = viewer.plays_all_until(encoder.serial()).await[0]
            .serial
            .unwrap();

        let mut lost = Vec::new();
        for delivery in [Delivery::NotFound, Delivery::Hangs] {
            let mut output = encoder.output();
            lost.push(output.serial);
            output.next = delivery;
            output.write_segment();
            output.write_segment();
        }
        let end = encoder.serial() + 1;
        let played = viewer.reaches(end).await;
        let serials = played.iter().filter_map(|it| it.serial);
        let expected = (first..=end).filter(|serial| !lost.contains(serial));
        assert!(serials.filter(|it| *it <= end).eq(expected), "{played:?}");
        for serial in lost {
            source.process.logs(&format!("hi-{serial}.ts")).await;
        }
    });
}

#[test]
#[ignore = "needs namespaces; only waits"]
fn relay_names_a_full_disk_and_keeps_serving() {
    run(async {
        assert!(is_isolated(), "this test needs namespaces for a small disk");

        let (network, encoder) = (Network::new(), Encoder::start().await);
        fs::create_dir(network.path("disk")).unwrap();
        let mount = "mount -t tmpfs -o size=500k tmpfs disk";
        network.start(mount).succeeds().await;
        let studio = network.machine("studio").await;
        let source = studio.source(&encoder.url).await;
        let volunteer = network.machine("volunteer").await;
        let mut relay = volunteer.relay(&source.app, "--keep disk/talk").await;
        let viewer = Viewer::at(&relay.url, "hi");
        let message = relay.process.logs("No space left on device").await;
        assert!(message.contains("disk/talk"), "{message}");
        let played = viewer.plays_all_until(encoder.serial() + 2).await;

        // With space again, the recording gets the segments that did not fit.
        let remount = "mount -o remount,size=100m disk";
        network.start(remount).succeeds().await;
        let playlist = network.path("disk/talk/hi.m3u8");
        until("the recording catches up", async || {
            let text = fs::read_to_string(&playlist).unwrap_or_default();
            text.matches("#EXTINF").count() >= played.len() && !text.contains("#EXT-X-GAP")
        })
        .await;
        relay.process.stop().await;
        let text = fs::read_to_string(&playlist).unwrap();
        assert!(text.ends_with("#EXT-X-ENDLIST\n"), "{text}");
        for file in text.lines().filter(|line| !line.starts_with('#')) {
            let bytes = fs::read(playlist.with_file_name(file)).unwrap();
            assert!(verify("hi", &bytes).is_some(), "{file}");
        }
        network.start("umount --lazy disk").succeeds().await;
    });
}

#[test]
#[ignore = "needs faketime"]
fn event_continues_when_clocks_and_dates_jump() {
    run(async {
        require_programs(&["faketime"]);

        let (network, encoder) = (Network::new(), Encoder::start().await);
        let clocks = [
            Clock::new(&network, "one").await,
            Clock::new(&network, "two").await,
        ];
        let studio = network.machine_with("studio", clocks[0].setup()).await;
        let source = studio.source(&encoder.url).await;
        let volunteer = network.machine_with("volunteer", clocks[1].setup()).await;
        let relay = volunteer.relay(&source.app, "").await;
        let viewer = Viewer::at(&relay.url, "hi");
        viewer.plays_all_until(encoder.serial()).await;
        for hours in [[1, 0, 24], [-1, 48, -24], [0, -48, 0]] {
            clocks[0].set(hours[0] * HOUR_S).await;
            clocks[1].set(hours[1] * HOUR_S).await;
            encoder.output().clock_error_s = hours[2] * HOUR_S;
            viewer.plays_all_until(encoder.serial() + 2).await;
        }
        // The jumps have not emptied the window.
        let played = viewer.reaches(0).await;
        let window = offers(&relay.url, 1).await;
        assert_eq!(window[0].number, played[0].number);
    });
}

/// The wall clock of one machine. libfaketime reads its offset from a file.
struct Clock<'a> {
    network: &'a Network,
    name: &'static str,
    library: String,
}

impl<'a> Clock<'a> {
    async fn new(network: &'a Network, name: &'static str) -> Self {
        let mut command = network.command("faketime".as_ref(), "-m -f +0 printenv LD_PRELOAD");
        let library = network.spawn("faketime", &mut command).succeeds().await;
        fs::write(network.path(name), "+0").unwrap();
        Self {
            network,
            name,
            library: library.trim().to_owned(),
        }
    }

    fn setup(&self) -> Setup {
        let environment = vec![
            ("LD_PRELOAD", self.library.clone()),
            ("FAKETIME_TIMESTAMP_FILE", self.name.to_owned()),
            ("FAKETIME_NO_CACHE", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ];
        Setup { environment }
    }

    /// Sets the clock's error, and checks that programs see it.
    async fn set(&self, error_s: i64) {
        let staged = self.network.path("staged");
        fs::write(&staged, format!("{error_s:+}")).unwrap();
        fs::rename(staged, self.network.path(self.name)).unwrap();
        let seen = self.date(self.setup()).await - self.date(Setup::default()).await;
        assert!(
            (seen - error_s).abs() < HOUR_S / 2,
            "the clock is off by {seen} s"
        );
    }

    async fn date(&self, setup: Setup) -> i64 {
        let mut command = self.network.command("date".as_ref(), "+%s");
        let mut date = self.network.spawn("date", command.envs(setup.environment));
        date.succeeds().await.trim().parse().unwrap()
    }
}
