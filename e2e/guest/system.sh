# shellcheck shell=bash
# Builds a Debian system for e2e/guest/run. Needs root, and Debian's mmdebstrap and e2fsprogs.

# Installs systemd and these packages into a new directory.
make_root() { # directory, Debian suite, package...
  local packages=(systemd systemd-sysv "${@:3}")
  unshare --mount mmdebstrap --quiet --variant=apt --include="${packages[*]}" \
    --dpkgopt={force-unsafe-io,'path-exclude=/usr/share/'{doc,locale}'/*'} "$2" "$1"

  # mmdebstrap has copied this machine's name and name servers.
  echo guest >"$1/etc/hostname"
  echo '127.0.0.1 localhost guest' >"$1/etc/hosts"
  : >"$1/etc/resolv.conf"
}

# The same with the suite's kernel.
make_bootable_root() { # directory, Debian suite, package...
  make_root "$@" linux-image-amd64 udev dbus zstd
  echo 'share /share 9p trans=virtio,msize=512000,cache=mmap' >"$1/etc/fstab"
  cat >"$1/etc/systemd/system/command.service" <<'END'
[Unit]
Wants=multi-user.target
After=multi-user.target
SuccessAction=poweroff-immediate
FailureAction=poweroff-immediate
[Service]
Environment=HOME=/root
WorkingDirectory=/share
ExecStart=/bin/sh -c 'bash .command >>.output 2>&1; echo $? >.status; sync .output .status'
END
}

# Writes the files that e2e/guest/run boots. The disk is sparse.
make_system() { # bootable root, new directory
  mkdir "$2"
  cp "$1"/boot/vmlinuz-* "$2/kernel"
  cp "$1"/boot/initrd.img-* "$2/initrd"
  mke2fs -q -t ext4 -O ^has_journal,^metadata_csum -d "$1" "$2/disk" 30G >/dev/null
}
