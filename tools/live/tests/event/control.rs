//! The team's commands, from another machine than the source's.

use std::fs;

use crate::{
    bench::{run, until},
    encoder::Encoder,
    http::{get_text, offers},
    machine::{Network, Relay},
};

#[test]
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
        assert_eq!(team("end hall1").succeeds().await, "hall1 has ended\n");
        has(&relay, "hi.m3u8", "ENDLIST").await;
        let recording = || fs::read_to_string(network.path("kept/hi.m3u8")).unwrap_or_default();
        until("a whole recording", async || {
            recording().contains("ENDLIST")
        })
        .await;
        standby.prints("hall1 has ended").await;
        second.kill().await;
        let overdue = encoder.serial() + 4;
        assert_eq!(team("title hall1 Late").ended().await.code(), Some(1));
        until("further segments", async || encoder.serial() > overdue).await;
        assert!(!standby.output().contains("on the air"));
        standby.kill().await;

        let mut next_day = studio.source(&encoder.url).await;
        has(&relay, "status.json", r#""title":null"#).await;
        offers(&relay.url, 1).await;
        next_day.process.kill().await;
        team("end hall1").succeeds().await;
        has(&relay, "hi.m3u8", "ENDLIST").await;
    });
}

async fn has(relay: &Relay, file: &str, text: &str) {
    let url = format!("{}/{file}", relay.url);
    until(text, async || {
        get_text(&url).await.is_some_and(|it| it.contains(text))
    })
    .await;
}
