//! More viewers than a relay can serve, and the relays to which it may send them.

use futures::future::join_all;

use crate::{
    bench::{Task, is_isolated, run, until},
    encoder::Encoder,
    http::{CLIENT, get, get_text, offers, serve, variants},
    machine::Network,
};

#[test]
#[ignore = "slow"]
fn busy_relay_redirects_until_its_load_falls() {
    run(async {
        let (network, encoder) = (Network::new(), Encoder::start().await);
        let studio = network.machine("studio").await;
        let source = studio.source(&encoder.url).await;
        let (one, two) = (network.machine("one").await, network.machine("two").await);
        // On all interfaces, as by default.
        let mut small = one.live(&format!(
            "relay {} --up 4Mbit/s --listen 0.0.0.0:0",
            source.app
        ));
        let url = small.prints("http://127.0.0.1:").await;
        let large = two.relay(&source.app, "").await;
        until("the other relay lists the printed URL", async || {
            let listed = variants(&large.url).await.unwrap_or_default();
            listed.contains(&format!("{url}/hi.m3u8"))
        })
        .await;
        // HEAD adds no viewer, so only the downloads can fill the relay.
        let serves = async |relay: &str| {
            let response = CLIENT.head(format!("{url}/index.m3u8")).send().await;
            response.is_ok_and(|it| it.status() == 200 && it.url().as_str().starts_with(relay))
        };
        let segment = offers(&url, 2).await.pop().unwrap().url;
        let downloads = Task::spawn(async move {
            for _ in 0..1_000 {
                join_all([&segment; 8].map(|it| get(it))).await;
            }
        });
        until("a redirect", async || serves(&large.url).await).await;
        drop(downloads);
        until("room again", async || serves(&url).await).await;
    });
}

#[test]
#[ignore = "needs namespaces; only waits"]
fn relay_is_offered_only_while_its_url_works() {
    run(async {
        assert!(is_isolated(), "this test needs namespaces for fixed ports");

        let (network, encoder) = (Network::new(), Encoder::start().await);
        let (one, two) = (network.machine("one").await, network.machine("two").await);
        let source = one.source(&encoder.url).await;
        let direct = one.relay(&source.app, "").await;
        // At first, the proxy leads to the wrong relay.
        let (port, target) = tokio::sync::watch::channel(one.http_port);
        let (proxy, _task) = serve(move |path| {
            let url = format!("http://127.0.0.1:{}{path}", *target.borrow());
            async move { get(&url).await.map(Vec::from) }
        })
        .await;
        let proxied = two.relay(&source.app, &format!("--url {proxy}")).await;
        let has = async |url: &str, file, part| {
            let text = get_text(&format!("{url}/{file}")).await;
            text.is_some_and(|it| it.contains(part))
        };
        until("a warning in the log and in status", async || {
            let advice = "check --url";
            proxied.process.log().contains(advice) && has(&direct.url, "status", advice).await
        })
        .await;
        assert!(has(&direct.url, "relays.json", "\"relays\":[]").await);

        port.send_replace(two.http_port);
        until("a pathway through the proxy", async || {
            has(&direct.url, "index.m3u8", &proxy).await
                && has(&proxied.url, "status.json", "\"reachable\":true").await
        })
        .await;
    });
}
