//! Feature `outbound`: a hosted component's connections to HTTPS servers.

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use crate::body::bodies;

/// The name of this feature. Only the socket of a hosted process has it.
pub const OUTBOUND_FEATURE: &str = "outbound";

/// Maximum bytes of a DNS name, with its final dot.
const HOST_BYTES_MAX: usize = 254;

/// The parameters of a `tunnel.open` that leads to an HTTPS server. The node speaks TLS to that
/// server, so the tunnel carries plain HTTP/1.1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TunnelHttps {
    /// The calling application, as `name.owner`.
    pub app: String,
    /// The server's DNS name or IP address. Without one, the tunnel leads to a replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub https: Option<String>,
    /// The server's port; by default 443.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

bodies!(TunnelHttps => check);

fn check(params: &TunnelHttps) -> Result<(), Malformed> {
    match &params.https {
        Some(host) if !(1..=HOST_BYTES_MAX).contains(&host.len()) => {
            Err(Malformed::Invalid("https has 1 to 254 bytes"))
        }
        _ => Ok(()),
    }
}
