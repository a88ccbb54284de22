name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  advisories:
    uses: ./.github/workflows/advisories.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The checks of the packages mount file systems.
    container:
      image: rust:bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: |
          grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml ||
            { echo "the tag $GITHUB_REF_NAME is not the version in Cargo.toml" >&2; exit 1; }
      - uses: ./.github/actions/prepare
      - run: apt-get update -q && apt-get install -y -q --no-install-recommends python3-venv
      - run: cross/build
        # A runner has only 14 GB of disk.
        env:
          CARGO_INCREMENTAL: "0"
          LICTOR_DISCARD_BUILDS: "1"
      # Release assets have no directories. The plugins' archive has the same files.
      - run: rm -r dist/plugins
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist
          if-no-files-found: error
          retention-days: 7

  # Only this job can write to the repository, and it runs none of the repository's code.
  publish:
    needs: [ci, advisories, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - name: Attach the files to the tag's release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          (cd dist && sha256sum --quiet -c SHA256SUMS)
          files=(dist/*)
          if gh release view "$GITHUB_REF_NAME" >/dev/null 2>&1; then
            gh release upload "$GITHUB_REF_NAME" --clobber "${files[@]}"
          else
            gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See CHANGELOG.md." "${files[@]}"
          fi
