//! Drawn workloads and faults, and the checker of their history.
