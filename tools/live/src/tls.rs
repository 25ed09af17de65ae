//! HTTPS for relays with a host name.

use std::io::ErrorKind;

use directories::BaseDirs;
use opus_tls::{AcmeOptions, Certificate};

use crate::failure::Failure;

/// The options of `relay` for HTTPS.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
#[command(next_help_heading = "HTTPS", mut_group("AcmeOptions", |it| it.requires("host")))]
pub(crate) struct Args {
    /// Obtain a certificate for this host from Let's Encrypt, and accept its terms. Port 443 of the
    /// host must lead to --listen
    #[arg(long = "acme", value_name = "HOST", value_parser = parse_host)]
    host: Option<String>,
    #[command(flatten)]
    acme: AcmeOptions,
}

impl Args {
    /// Returns `None` without `--acme`. Errors: the cache or the root certificate is unusable.
    pub(crate) fn certificate(&self) -> Result<Option<Certificate>, Failure> {
        let Some(host) = &self.host else {
            return Ok(None);
        };
        let help = "choose a directory with --acme-cache";
        let default = || Some(BaseDirs::new()?.data_dir().join("opus-live/acme"));
        let no_home = || Failure::usage("this user has no home directory").help(help);
        let cache = self.acme.cache.clone().or_else(default);
        match Certificate::from_acme(host, self.acme.clone(), cache.ok_or_else(no_home)?) {
            Ok(certificate) => Ok(Some(certificate)),
            Err(error) if error.kind() == ErrorKind::InvalidInput => {
                Err(Failure::usage(error.to_string())
                    .help("give an HTTPS URL, and a certificate in PEM format"))
            }
            Err(error) => Err(Failure::failed(error.to_string()).help(help)),
        }
    }

    /// The base URL of a listener at `port`.
    pub(crate) fn url(&self, port: u16) -> Option<String> {
        self.host.as_ref().map(|host| match port {
            443 => format!("https://{host}"),
            _ => format!("https://{host}:{port}"),
        })
    }
}

fn parse_host(text: &str) -> Result<String, &'static str> {
    let is_label = |label: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        (1..=63).contains(&label.len()) && label.bytes().all(is_allowed)
    };
    if text.len() > 180
        || !text.split('.').all(is_label)
        || text.parse::<std::net::IpAddr>().is_ok()
    {
        return Err("expected a host name without scheme or port, such as relay.example.org");
    }
    Ok(text.to_ascii_lowercase())
}
