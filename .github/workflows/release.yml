# Pushing a tag such as v0.6.0 builds the archive and the Debian package for x86-64 and arm64. If CI
# passes, it attaches them to a draft release, and publishes an image with the same binaries. A manual
# run publishes nothing.
#
# The image needs the host of a container registry in the repository variable IMAGE_REGISTRY. Unless
# that is GitHub's own, also set the secrets IMAGE_USER and IMAGE_PASSWORD.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  package:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # A binary needs a glibc at least as new as the one it was built with, so build on Debian 12.
    container: rust:1.100-bookworm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # The container's user does not own the checkout, and the build reads the commit from git.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tag names this version, and that the changelog dates it
        if: github.event_name == 'push'
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -F "## [${GITHUB_REF_NAME#v}] - " CHANGELOG.md
      - run: deploy/release/package.sh --out dist
      - uses: actions/upload-artifact@v7
        with:
          name: kvs-${{ runner.arch }}
          path: |
            dist/*.deb
            dist/*.tar.gz
          if-no-files-found: error

  release:
    if: github.event_name == 'push'
    needs: [ci, package]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          merge-multiple: true
      - run: sha256sum -- *.deb *.tar.gz >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "kvs $GITHUB_REF_NAME" ./*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}

  image:
    if: vars.IMAGE_REGISTRY != ''
    needs: release
    runs-on: ubuntu-latest
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          merge-multiple: true
          path: dist
      - uses: docker/setup-qemu-action@v4
      - uses: docker/login-action@v4
        with:
          registry: ${{ vars.IMAGE_REGISTRY }}
          username: ${{ secrets.IMAGE_USER || github.actor }}
          password: ${{ secrets.IMAGE_PASSWORD || github.token }}
      - run: |
          image=$REGISTRY/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          for arch in amd64 arm64; do
            dpkg-deb --extract dist/*_"$arch".deb "dist/$arch"
            cp "dist/$arch"/usr/share/doc/kvs/{LICENSE-*,THIRD-PARTY.gz} "dist/$arch/usr/bin"
            docker build --platform "linux/$arch" --file deploy/docker/Dockerfile \
              --build-arg PROGRAM=built --tag "$image-$arch" "dist/$arch/usr/bin"
            docker run --rm --platform "linux/$arch" "$image-$arch" --version
            docker push "$image-$arch"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
        env:
          REGISTRY: ${{ vars.IMAGE_REGISTRY }}
