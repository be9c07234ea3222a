#!/usr/bin/env bash
# Builds the container image, without a container engine: image.sh PROGRAMS OUTPUT
# It has `star` and this machine's C libraries. The file is both an OCI archive and a Docker archive.
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/common.sh"

user=65532
root="$work/root"
case "$(uname -m)" in
    x86_64) architecture=amd64 ;;
    aarch64) architecture=arm64 ;;
    *) architecture="$(uname -m)" ;;
esac

install_program star "$root/usr/bin"
libraries="$(ldd "$root/usr/bin/star" | grep -o '/[^ ]*')"
for library in $libraries; do
    install -D "$library" "$root$library"
    [[ "$library" = */libc.so.6 ]] || continue
    # Before 2.34, glibc loads these to resolve host names.
    for module in "${library%/*}"/lib{nss_dns,nss_files,resolv}.so.2; do
        [ ! -e "$module" ] || install -D "$module" "$root$module"
    done
done
install -D -m 644 -t "$root/usr/share/doc/starstore" "$packaging/../LICENSE"
for licence in /usr/share/{doc/{libc6,libgcc-s1}/copyright,common-licenses/{LGPL-2.1,GPL-3},licenses/{glibc,libgcc}/*}; do
    [ ! -f "$licence" ] || install -D -m 644 "$licence" "$root$licence"
done
mkdir -p "$root"/{dev,proc,sys,etc/star}
# A server records its disk in /var/tmp, because its home is the volume.
mkdir "$root/var"
mkdir -m 1777 "$root/tmp" "$root/var/tmp"
printf '%s\n' root:x:0:0::/:/sbin/nologin "star:x:$user:$user::/data:/sbin/nologin" > "$root/etc/passwd"
printf '%s\n' root:x:0: "star:x:$user:" > "$root/etc/group"
echo 'hosts: files dns' > "$root/etc/nsswitch.conf"

# A new volume takes the owner of the directory at which it is mounted.
cd "$work"
mkdir -m 750 data keys
pack --owner="$user" --group="$user" data keys > volumes.tar
(cd "$root" && pack -- *) > layer.tar
tar --concatenate --file layer.tar volumes.tar

mkdir -p image/blobs/sha256
cd image

# Stores stdin as a blob, and prints its digest.
add_blob() {
    local digest
    digest="$(tee blob | sha256sum | cut -d ' ' -f 1)" && mv blob "blobs/sha256/$digest" && echo "$digest"
}

# descriptor TYPE DIGEST: prints the JSON fields that refer to a blob.
descriptor() {
    printf '"mediaType": "application/vnd.oci.image.%s", "digest": "sha256:%s", "size": %s' \
        "$1" "$2" "$(stat --format=%s "blobs/sha256/$2")"
}

layer="$(add_blob < ../layer.tar)"
created="$(date --utc --date "@$SOURCE_DATE_EPOCH" +%FT%TZ)"
config="$(add_blob << END
{
  "created": "$created",
  "architecture": "$architecture",
  "os": "linux",
  "config": {
    "User": "$user:$user",
    "Env": ["PATH=/usr/bin", "STAR_S3_LISTEN=0.0.0.0:9000", "STAR_S3_DEFAULT_DATA=/data"],
    "Entrypoint": ["star"],
    "Cmd": ["s3", "--single", "--data", "/data"],
    "WorkingDir": "/data",
    "Volumes": {"/data": {}},
    "ExposedPorts": {"9000/tcp": {}},
    "Labels": {"org.opencontainers.image.title": "Star", "org.opencontainers.image.version": "$version"}
  },
  "rootfs": {"type": "layers", "diff_ids": ["sha256:$layer"]},
  "history": [{"created": "$created", "created_by": "packaging/image.sh"}]
}
END
)"
manifest="$(add_blob << END
{
  "schemaVersion": 2,
  "mediaType": "application/vnd.oci.image.manifest.v1+json",
  "config": {$(descriptor config.v1+json "$config")},
  "layers": [{$(descriptor layer.v1.tar "$layer")}]
}
END
)"
# Without "localhost/", an engine that lacks the image would pull somebody else's from a public registry.
tag="localhost/star:$version"
cat > index.json << END
{
  "schemaVersion": 2,
  "manifests": [{
    $(descriptor manifest.v1+json "$manifest"),
    "annotations": {"io.containerd.image.name": "$tag", "org.opencontainers.image.ref.name": "$tag"}
  }]
}
END
cat > manifest.json << END
[{"Config": "blobs/sha256/$config", "RepoTags": ["$tag"], "Layers": ["blobs/sha256/$layer"]}]
END
echo '{"imageLayoutVersion": "1.0.0"}' > oci-layout

name="star-$version-image-$(uname -m).tar.gz"
pack -- * | compress > "$work/$name"
publish "$name"
