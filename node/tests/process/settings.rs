//! `limit`, `reload`, and configuration files as people save them.
