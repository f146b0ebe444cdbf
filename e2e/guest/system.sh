# shellcheck shell=bash
# Builds a Debian system for e2e/guest/run. Needs root, and Debian's mmdebstrap, e2fsprogs, kmod and cpio.

# Installs systemd and these packages into a new directory.
make_root() { # directory, Debian suite, package...
  local packages=(systemd systemd-sysv "${@:3}")
  unshare --mount mmdebstrap --quiet --variant=apt --include="${packages[*]}" \
    --dpkgopt={force-unsafe-io,'path-exclude=/usr/share/'{doc,locale}'/*'} "$2" "$1"

  # mmdebstrap has copied this machine's name and name servers.
  echo guest >"$1/etc/hostname"
  echo '127.0.0.1 localhost guest' >"$1/etc/hosts"
  [ -L "$1/etc/resolv.conf" ] || : >"$1/etc/resolv.conf"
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

# Unpacks packages without running their scripts, so they may be of another architecture.
unpack() { # directory, Debian suite, architecture, package...
  local packages=("${@:4}")
  mmdebstrap --quiet --variant=extract --skip=check/qemu --architectures="$3" --include="${packages[*]}" "$2" "$1"
}

# Writes a system without a disk or systemd: a suite's kernel with its network modules, and a few tools. It boots in seconds.
make_small_system() { # new directory, Debian suite of the kernel, architecture
  local work=$1.partial modules release
  local root=$work/initrd/system
  rm -rf "$work"
  mkdir -p "$work"/{initrd,system}
  unpack "$work/kernel" "$2" "$3" "linux-image-$3"
  unpack "$root" bookworm "$3" bash busybox-static kmod iproute2 nftables libgcc-s1
  rm -r "$root/usr/share"/{doc,locale,man}
  mkdir -p "$root"/{proc,sys,dev,run,tmp,root,share}
  echo 'root:x:0:0::/root:/bin/bash' >"$root/etc/passwd"
  echo '127.0.0.1 localhost' >"$root/etc/hosts"
  : >"$root/etc/resolv.conf"

  modules=$(find "$work/kernel" -maxdepth 4 -type d -path '*/lib/modules/*-'"$3") release=${modules##*/}
  mkdir -p "$root/lib/modules/$release"
  (cd "$modules" && find . -type f -regextype egrep \
    -regex '\./(modules\..*|kernel/(lib|crypto|net|arch/[^/]*/crypto|fs/(9p|fscache|netfs|overlayfs)|drivers/(virtio|net/(veth|tun|vxlan)))[/.].*)' -print0 |
    xargs -0 cp --parents --target-directory "$root/lib/modules/$release")
  depmod --basedir "$root" "$release"

  # pivot_root, which the lab uses, does not work on the kernel's initial file system.
  install /dev/stdin "$work/initrd/init" <<'END'
#!/system/bin/busybox sh
box=/system/bin/busybox
$box mkdir /new && $box mount -t tmpfs -o mode=755 root /new && $box cp -a /system/. /new
exec $box switch_root /new /bin/bash /start
END
  cat >"$root/start" <<'END'
export PATH=/usr/sbin:/usr/bin:/sbin:/bin:/busybox HOME=/root
busybox mkdir /busybox && /bin/busybox --install -s /busybox
mount -t proc proc /proc && mount -t sysfs sys /sys && mount -t devtmpfs dev /dev && mount -t cgroup2 cgroup /sys/fs/cgroup
ln -s /proc/self/fd /dev/fd && rm -rf /var/run && ln -s /run /var/run && chmod 1777 /tmp
ip link set lo up
ulimit -n 524288
modprobe --all virtio_pci 9pnet_virtio 9p
mount -t 9p -o trans=virtio,msize=512000,cache=mmap share /share && cd /share
bash .command >>.output 2>&1 </dev/null
echo $? >.status
sync
poweroff -f
END

  (cd "$work/initrd" && find . | cpio --quiet --create --format newc) >"$work/system/initrd"
  cp "$work/kernel/boot/vmlinuz-$release" "$work/system/kernel"
  touch "$work/system/$3"
  mv --no-target-directory "$work/system" "$1"
  rm -rf "$work"
}
