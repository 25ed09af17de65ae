//! Pebble, an ACME authority for tests. Its fixed ports need a network namespace.

use std::{env, fs, path::Path};

use serde_json::json;
use tokio::process::Command;

use crate::{Bench, Process, until};

impl Bench {
    /// A program from the path, with the words of `line`.
    pub fn tool(&self, program: impl AsRef<Path>, line: &str) -> Command {
        let mut command = self.command_of(program.as_ref(), line);
        command.env("PATH", env::var_os("PATH").unwrap_or_default());
        command
    }

    /// Creates `server.pem` and `server.key`, for 127.0.0.1 and `own.test`.
    pub async fn self_sign(&self) {
        let line = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 \
                    -keyout server.key -out server.pem -subj /CN=pebble -addext \
                    subjectAltName=IP:127.0.0.1,DNS:own.test -addext basicConstraints=CA:FALSE";
        let mut openssl = Process::spawn(&mut self.tool("openssl", line), &self.path("openssl"));
        openssl.succeeds().await;
    }

    /// Starts Pebble at `https://127.0.0.1:14000/dir` with `server.pem`, and a name server for it
    /// that answers with loopback. Stores the root of its certificates in `root.pem`.
    pub async fn pebble(&self) -> [Process; 2] {
        // By default, Pebble adds random delays.
        self.pebble_with(("PEBBLE_VA_NOSLEEP", "1")).await
    }

    /// Like [`Self::pebble`], with this variable for the delay of validations.
    pub async fn pebble_with(&self, delay: (&str, &str)) -> [Process; 2] {
        self.self_sign().await;
        let config = json!({"pebble": {
            "listenAddress": "127.0.0.1:14000",
            "managementListenAddress": "127.0.0.1:15000",
            "certificate": "server.pem",
            "privateKey": "server.key",
            "tlsPort": 443,
        }});
        fs::write(self.path("pebble.json"), config.to_string()).unwrap();
        let line = "-dns01 127.0.0.1:8053 -management 127.0.0.1:8055 -defaultIPv6= -http01= \
                    -https01= -tlsalpn01=";
        let mut names = self.tool("pebble-challtestsrv", line);
        let names = Process::spawn(&mut names, &self.path("names"));
        let mut pebble = self.tool("pebble", "-config pebble.json -dnsserver 127.0.0.1:8053");
        pebble.envs([delay, ("PEBBLE_WFE_NONCEREJECT", "0")]);
        let pebble = Process::spawn(&mut pebble, &self.path("pebble"));
        let line = "-sf --cacert server.pem -o root.pem https://127.0.0.1:15000/roots/0";
        let has_root = async || self.tool("curl", line).status().await.unwrap().success();
        until("Pebble's root certificate", has_root).await;
        [names, pebble]
    }
}
