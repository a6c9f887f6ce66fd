# Builds the packages for a tag, and attaches them to a draft of the release. A maintainer publishes it.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    uses: ./.github/workflows/run.yml
    with:
      arguments: packages

  draft:
    needs: packages
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    env:
      TAG: ${{ github.ref_name }}
    steps:
      - uses: actions/checkout@v5
      - name: Compare the tag with the version
        run: |
          grep -qxF "__version__ = \"${TAG#v}\"" src/bettercompute/__init__.py ||
            { echo "::error::the tag $TAG is not the __version__ of its commit"; exit 1; }
      - name: Fetch the tag's message, which the checkout drops
        run: git fetch --force --depth 1 origin "refs/tags/$TAG:refs/tags/$TAG"
      - uses: actions/download-artifact@v7
        with:
          name: packages
          path: dist/
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$TAG" dist/* --draft --verify-tag --title "${TAG#v}" --notes-from-tag
