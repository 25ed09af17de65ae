//! A relay obtains its certificate from Pebble, an ACME server for tests.

use std::{fs, net::SocketAddr};

use reqwest::{Certificate, Client};
use serde_json::Value;

use crate::{
    bench::{eventually, is_isolated, require_programs, run, until},
    encoder::Encoder,
    http::{get, offers, variants},
    machine::{Network, Setup},
};

const HOST: &str = "localhost";

#[test]
#[ignore = "needs namespaces, pebble, pebble-challtestsrv, openssl, curl"]
fn relay_obtains_a_certificate_and_lists_only_https_relays() {
    run(async {
        require_programs(&["pebble", "pebble-challtestsrv", "openssl", "curl"]);

        assert!(is_isolated(), "this test needs namespaces for Pebble");

        let (network, encoder) = (Network::new(), Encoder::start().await);
        let studio = network.machine("studio").await;
        let source = studio.source(&encoder.url).await;
        let pebble = network.bench.pebble().await;
        let trusting = Setup {
            environment: vec![("SSL_CERT_FILE", "root.pem".to_owned())],
        };
        let one = network.machine_with("one", trusting).await;
        let two = network.machine("two").await;
        let plain = one.relay(&source.app, "").await;
        let root = Certificate::from_pem(&fs::read(network.path("root.pem")).unwrap()).unwrap();
        let line = format!(
            "relay {} --up 1Gbit/s --acme {HOST} --acme-contact team@example.org \
             --acme-directory https://127.0.0.1:14000/dir --acme-root server.pem \
             --acme-cache acme",
            source.app
        );
        let mut secure = two.live(&line);
        let url = secure.prints("").await;
        assert_eq!(url, "https://localhost/hall1");
        let viewer = Client::builder().no_proxy().tls_certs_only([root]);
        let viewer = viewer.resolve(HOST, SocketAddr::from(([127, 0, 0, 1], 443)));
        let viewer = viewer.build().unwrap();
        let load = async |url: &str| {
            let response = viewer.get(url).send().await.ok()?;
            response.error_for_status().ok()?.bytes().await.ok()
        };
        until("the plain relay lists the secure one", async || {
            variants(&plain.url).await.is_some_and(|it| it.len() == 4)
        })
        .await;
        until("the secure relay knows the plain one", async || {
            let page = load(&format!("{url}/status")).await.unwrap_or_default();
            String::from_utf8_lossy(&page).contains(&plain.url)
        })
        .await;
        let index = load(&format!("{url}/index.m3u8")).await.unwrap();
        let index = String::from_utf8_lossy(&index);
        assert!(!index.contains("http://"), "{index}");
        let segment = offers(&plain.url, 1).await.pop().unwrap().url;
        let secured = segment.replace(&plain.url, &url);
        let bytes = eventually("a segment over HTTPS", async || load(&secured).await).await;
        assert_eq!(Some(bytes), get(&segment).await);

        // Clients would refuse a chain without its last certificate.
        secure.kill().await;
        let cached = truncate_chain(&network);
        secure = two.live(&line);
        eventually("a whole chain", async || load(&secured).await).await;
        let is_whole = async || fs::read(&cached).unwrap().trim_ascii_end().ends_with(b"-");
        until("it is stored", is_whole).await;

        // After a restart, the certificate comes from the cache.
        drop(pebble);
        secure.kill().await;
        let _secure = two.live(&line);
        let status = format!("{url}/status.json");
        let status = eventually("HTTPS again", async || load(&status).await).await;
        assert_eq!(
            serde_json::from_slice::<Value>(&status).unwrap()["url"],
            url
        );
    });
}

/// Damages the cached certificates, and returns their file.
fn truncate_chain(network: &Network) -> std::path::PathBuf {
    let files = fs::read_dir(network.path("acme")).unwrap().flatten();
    let mut paths = files.map(|it| it.path());
    let path = paths.find(|it| it.to_string_lossy().contains("cached_cert"));
    let path = path.unwrap();
    let chain = fs::read(&path).unwrap();
    fs::write(&path, &chain[..chain.len() - 100]).unwrap();
    path
}
