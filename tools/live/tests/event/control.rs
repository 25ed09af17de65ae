//! The team's commands, from another machine than the source's.

use std::fs;

use rustix::process::Signal;

use crate::{
    bench::{run, until},
    encoder::Encoder,
    http::get,
    machine::{Network, Relay},
};

#[test]
fn title_reaches_a_relay() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let studio = network.machine("studio").await;
        let desk = network.machine("desk").await;
        let source = studio.source(&encoder.url).await;
        let relay = desk.relay(&source.app, "").await;

        let mut title = desk.live("title hall1 Keynote --key owner.key");
        title.succeeds().await;
        has(&relay, "status.json", r#""title":"Keynote""#).await;
    });
}

#[test]
#[ignore = "slow; only waits"]
fn programme_outlasts_its_source_and_the_end_is_final() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let desk = network.machine("desk").await;
        let studio = network.machine("studio").await;
        let backup = network.machine("backup").await;
        let team = |line: &str| desk.live(&format!("{line} --key owner.key"));
        let mut first = studio.source(&encoder.url).await;
        let mut second = backup.standby(&encoder.url).await;
        for mut command in ["title hall1 Keynote", "break hall1"].map(team) {
            command.succeeds().await;
        }
        first.process.kill().await;
        second.prints("hall1 is on the air").await;
        let relay = desk.relay(&first.app, "--keep kept").await;
        has(&relay, "status.json", r#""Keynote","on_break":true"#).await;
        team("resume hall1").succeeds().await;
        has(&relay, "status.json", r#""Keynote","on_break":false"#).await;

        let mut standby = studio.standby(&encoder.url).await;
        has(&relay, "window", b"is_relayed\xf5").await; // CBOR for true
        relay.process.signal(Signal::STOP);
        let mut end = team("end hall1");
        standby.prints("hall1 has ended").await;
        let later = encoder.serial() + 2;
        until("further segments", async || encoder.serial() > later).await;
        end.assert_running();
        relay.process.signal(Signal::CONT);
        assert_eq!(end.succeeds().await, "hall1 has ended\n");
        has(&relay, "hi.m3u8", "ENDLIST").await;
        let recording = || fs::read_to_string(network.path("kept/hi.m3u8")).unwrap_or_default();
        until("a whole recording", async || {
            recording().contains("ENDLIST")
        })
        .await;
        second.kill().await;
        let overdue = encoder.serial() + 4;
        assert_eq!(team("title hall1 Late").ended().await.code(), Some(1));
        until("further segments", async || encoder.serial() > overdue).await;
        assert!(!standby.output().contains("on the air"));
        standby.kill().await;

        let mut next_day = studio.live("start hall1 --key owner.key --from late.m3u8");
        let pause = || studio.live("break hall1 --key owner.key");
        until("a break", async || pause().ended().await.success()).await;
        let hi = encoder.url.replace("master", "hi");
        let tag = "#EXT-X-STREAM-INF:BANDWIDTH=9";
        let playlist = format!("#EXTM3U\n{tag}\n{hi}\n{tag}\nde.m3u8\n");
        fs::write(network.path("late.m3u8"), playlist).unwrap();
        has(&relay, "status.json", r#""title":null,"on_break":true"#).await;
        has(&relay, "status.json", "track de stands still").await;
        next_day.kill().await;
        let mut end = team("end hall1");
        end.succeeds().await;
        assert!(end.log().contains("undelivered segments"));
        has(&relay, "hi.m3u8", "ENDLIST").await;
    });
}

async fn has(relay: &Relay, file: &str, text: impl AsRef<[u8]>) {
    let text = text.as_ref();
    let url = format!("{}/{file}", relay.url);
    until(&String::from_utf8_lossy(text), async || {
        let body = get(&url).await.unwrap_or_default();
        body.windows(text.len()).any(|it| it == text)
    })
    .await;
}
