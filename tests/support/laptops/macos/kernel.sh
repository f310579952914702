# Runs a command with the limits of macOS that only the kernel can imitate: sh kernel.sh COMMAND...
set -eu
if [ "$1" != --inside ]; then
    exec unshare --map-root-user --net --mount --uts sh "$0" --inside "$@"
fi
shift

# One loopback address, a short queue of connections, and few descriptors.
ip link set lo up
ip address del 127.0.0.1/8 dev lo
ip address add 127.0.0.1/32 dev lo
echo 128 > /proc/sys/net/core/somaxconn
echo 49152 65535 > /proc/sys/net/ipv4/ip_local_port_range
hostname Adas-MacBook-Air.local
ulimit -Sn 256

# The temporary folder has a long path, which leads through a link.
mount -t tmpfs none /mnt
mkdir -p /mnt/private/v /mnt/proc /mnt/dev/pts /mnt/dev/shm
ln -s private/v /mnt/v
export TMPDIR=/mnt/v/folders/zz/zyxvpxvq6csfxvn_n0000000000000/T/
mkdir -p $TMPDIR

# There is no /dev/full and no /proc, but there is /dev/fd.
for device in null zero random urandom tty; do
    touch /mnt/dev/$device
    mount --bind /dev/$device /mnt/dev/$device
done
mount -t devpts -o newinstance,ptmxmode=666 none /mnt/dev/pts
mount -t tmpfs none /mnt/dev/shm
mount --rbind /proc /mnt/proc
ln -s pts/ptmx /mnt/proc/self/fd /mnt/dev
ln -s fd/0 /mnt/dev/stdin
ln -s fd/1 /mnt/dev/stdout
ln -s fd/2 /mnt/dev/stderr
mount --rbind /mnt/dev /dev
mount -o remount,bind,ro /dev
mount -t tmpfs -o ro none /proc

exec "$@"
