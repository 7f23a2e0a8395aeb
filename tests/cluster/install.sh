#!/usr/bin/env bash
# Install Debian's SLURM, munge, Open MPI, nftables, OpenSSH, rsync and Tinyproxy if they are missing. No system service is
# started or enabled.
set -euo pipefail

missing=()
for need in slurmctld:slurmctld slurmd:slurmd sbatch:slurm-client munged:munge mpirun:openmpi-bin ip:iproute2 \
  nft:nftables rsync:rsync ssh:openssh-client sshd:openssh-server tinyproxy:tinyproxy-bin; do
  command -v "${need%:*}" >/dev/null || missing+=("${need#*:}")
done
[ ${#missing[@]} -gt 0 ] || exit 0
if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
  echo "Installing ${missing[*]} needs root and apt-get. The tests that use them will be skipped."
  exit 0
fi

# Packages ask this program whether to start their services, and 101 means no. An administrator's own policy stays.
policy=/usr/sbin/policy-rc.d
if [ ! -e $policy ]; then
  trap 'rm -f $policy' EXIT
  printf '#!/bin/sh\nexit 101\n' >$policy
  chmod +x $policy
fi
apt-get update -qq
DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends "${missing[@]}" >/dev/null
if [ -d /run/systemd/system ]; then
  for package in "${missing[@]}"; do
    case $package in
      slurmctld | slurmd | munge) systemctl disable --now "$package" ;;
      openssh-server) systemctl disable --now ssh.service ssh.socket ;;
    esac
  done
fi
