//! The first lines that a node prints.

use std::io::Write;

use crate::{
    config::Config,
    identity::{self, Identity},
};

/// Prints the first lines for people on standard error; standard output is for programs.
pub(super) fn print(config: &Config, identity: &Identity, fresh: bool, _page: Option<&str>) {
    let age = if fresh { "new, " } else { "" };
    let file = config.data_dir.join(identity::FILE);
    let limits = &config.limits;
    let lines = format!(
        "  identity  {}  ({age}{})\n  limits    {}: {} connections\n\
           \x20 network   {}\n  ready     {}\n",
        identity.peer(),
        file.display(),
        config.profile,
        limits.connections,
        config.network,
        config.socket.display(),
    );
    // A closed terminal is no reason to stop a node.
    drop(std::io::stderr().write_all(lines.as_bytes()));
}
