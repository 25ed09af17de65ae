//! Each client refuses a node that is older than itself, and has the version of the node.

use std::sync::Arc;

use opus_ipc::{
    client::{Client, Config, ConnectError, Local},
    message::NodeStatus,
    serve::{About, Peer, Server},
};

use crate::desk::{Desk, about, status};

const VERSION: &str = env!("CARGO_PKG_VERSION");

async fn connect(version: &str, config: Config) -> Result<Client, ConnectError> {
    let version = version.to_owned();
    let server = Server::new(Arc::new(Desk::default()), About { version, ..about() });
    Client::with(Box::new(Local::new(server, Peer::app())), config).await
}

#[tokio::test(start_paused = true)]
async fn refuses_an_older_node_and_says_to_restart_it() {
    for version in ["0.1.0", "0.4.0", "0.4.99"] {
        let error = connect(version, Config::new("test")).await.unwrap_err();
        assert!(matches!(error, ConnectError::OlderNode { .. }), "{error}");

        let message = error.to_string();
        for part in [version, VERSION, "restart the node"] {
            assert!(message.contains(part), "{message}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn accepts_a_node_of_the_same_or_a_later_version() {
    for version in [VERSION, "0.100.0", "10.0.0-rc.1"] {
        let client = connect(version, Config::new("test")).await.unwrap();
        assert!(client.has_feature("state") && !client.has_feature("outbound"));
    }
}

#[tokio::test(start_paused = true)]
async fn reads_the_status_of_an_older_node_on_request() {
    let mut config = Config::new("test");
    config.any_version = true;
    let client = connect("0.1.0", config).await.unwrap();
    assert_eq!(client.call(&NodeStatus {}).await.unwrap(), status());
}

#[test]
fn other_clients_have_the_version_of_the_workspace() {
    for (file, key) in [
        (include_str!("../../js/package.json"), "  \"version\":"),
        (include_str!("../../python/pyproject.toml"), "version ="),
        (
            include_str!("../../python/opus/_connection.py"),
            "VERSION =",
        ),
    ] {
        assert!(file.contains(&format!("\n{key} \"{VERSION}\"")), "{key}");
    }
}
