//! Who can read the stream at the port of its source.

use opus_harness::{Namespaces, Node, printed};

use crate::{bench::run, encoder::Encoder, http::CLIENT, machine::Network};

const OPUS_LIVE: &str = env!("CARGO_BIN_EXE_opus-live");
const HOST: &str = "192.168.7.1";

/// Starts a node by `start`, and an event at it. Returns whether a client without a node gets a
/// response at the machine's outer address.
async fn is_source_open(start: &str) -> bool {
    let (network, encoder) = (Network::new(), Encoder::start().await);
    let bench = &network.bench;
    bench.json("id new --psk --out psk").await;
    let line = format!("{start} --socket n/s --data-dir n/d --no-mdns --listen /ip4/{HOST}/tcp/0");
    let _node = Node::new(bench.command(&line), bench.path("n"))
        .started()
        .await;

    let team = |words: &str| {
        let mut command = network.command(OPUS_LIVE.as_ref(), &format!("{words} --key owner.key"));
        network.spawn("live", command.env("OPUS_SOCKET", "n/s"))
    };
    let mut source = team(&format!("start hall1 --from {}", encoder.url));
    source.prints("hall1 is on the air").await;
    // This command reaches the same server through a tunnel.
    team("title hall1 Keynote").succeeds().await;

    let table = printed(&bench.tool("ss", "-Hlntup").output().await.unwrap());
    let sockets: Vec<_> = table
        .lines()
        .filter(|row| row.contains("opus-live"))
        .collect();
    assert_eq!(sockets.len(), 1, "{table}");
    let address = sockets[0].split_whitespace().nth(4).unwrap();
    let port = address.rsplit(':').next().unwrap();

    let request = CLIENT.get(format!("http://{HOST}:{port}/hall1/window"));
    request
        .header("user-agent", "opus-live/0")
        .send()
        .await
        .is_ok()
}

#[test]
#[ignore = "needs namespaces; only waits"]
fn source_answers_strangers_only_in_an_open_network() {
    run(async {
        if !Namespaces::ALL.enter().await {
            return;
        }
        let network = Network::new();
        network
            .start(&format!("ip address add {HOST}/32 dev lo"))
            .succeeds()
            .await;

        assert!(is_source_open("run").await);
        assert!(!is_source_open("create").await);
        assert!(!is_source_open("run --psk-file psk").await);
    });
}
