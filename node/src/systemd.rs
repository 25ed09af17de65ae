//! The node as a service of systemd.
