//! Nodes outside a narrow audience cannot read the frames that they forward.
