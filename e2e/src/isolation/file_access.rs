// SPDX-License-Identifier: Apache-2.0
//! Lets the lab's processes run programs that are below another user's home directory, as under `sudo`.
//!
//! They run as root, but like the mesh's containers without `CAP_DAC_OVERRIDE`. So the modes of directories apply to them.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use nix::sys::stat::Mode;
use nix::unistd::{Gid, getegid, geteuid, getgroups, setgroups};

/// Joins the groups that give access to `path`. Fails if a part of it admits only another user.
pub(crate) fn join_groups_for(path: &Path) -> Result<()> {
    let mut groups = getgroups().context("cannot read the groups of this process")?;
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());

    for part in path.ancestors() {
        // A missing program is reported when it is needed.
        let Ok(metadata) = part.metadata() else {
            continue;
        };
        let mode = Mode::from_bits_truncate(metadata.mode());
        if metadata.uid() == geteuid().as_raw() || mode.contains(Mode::S_IXOTH) {
            continue;
        }
        if !mode.contains(Mode::S_IXGRP) {
            bail!(
                "the lab's processes cannot reach {}, because only user {} has access to {part}; run `chmod g+x {part}`, or start the lab as that user",
                path.display(),
                metadata.uid(),
                part = part.display(),
            );
        }

        let group = Gid::from_raw(metadata.gid());
        if group != getegid() && !groups.contains(&group) {
            groups.push(group);
            setgroups(&groups)
                .with_context(|| format!("cannot join the group of {}", part.display()))?;
        }
    }
    Ok(())
}
