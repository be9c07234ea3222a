#!/usr/bin/env bash
# Builds the Debian package: deb.sh PROGRAMS OUTPUT
# It is named starstore, because other Debian packages know `star` as a tar program. DEB_MAINTAINER is "NAME <ADDRESS>".
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/common.sh"

maintainer="${DEB_MAINTAINER:-The Star authors <maintainers@star.invalid>}"
version="${version//-/\~}" # A pre-release sorts before its release.
root="$work/debian/starstore"
documents="$root/usr/share/doc/starstore"

install_tree "$root/usr"
mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
install -D -m 644 -t "$root/lib/systemd/system" "$packaging"/*.{service,timer}
install -D -m 644 -t "$root/etc/star" "$packaging/config.toml"
install -D -m 644 "$packaging/debian/logrotate" "$root/etc/logrotate.d/starstore"
install -D -m 644 "$packaging/../LICENSE" "$documents/copyright"
install -D -m 755 -t "$root/DEBIAN" "$packaging"/debian/{postinst,prerm,postrm}
printf '%s\n' /etc/logrotate.d/starstore /etc/star/config.toml > "$root/DEBIAN/conffiles"

cd "$work"
cp "$packaging/debian/control" debian
tee debian/changelog > "$documents/changelog" << END
starstore ($version) unstable; urgency=medium

  * Package $("$programs/star" --version).

 -- $maintainer  $(date --utc --rfc-email --date "@$SOURCE_DATE_EPOCH")
END
gzip --no-name -9 "$documents/changelog" "$root"/usr/share/man/man1/*
(cd "$root" && find lib usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum > DEBIAN/md5sums)
dpkg-shlibdeps "$root"/usr/bin/*
dpkg-gencontrol "-P$root" "-Vmaintainer=$maintainer"

name="starstore_${version}_$(dpkg --print-architecture).deb"
dpkg-deb --root-owner-group -Zgzip "-z$level" --build "$root" "$name" > /dev/null
publish "$name"
