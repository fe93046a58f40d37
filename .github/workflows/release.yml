# Tests a tag such as v1.2.3, then publishes the output of "make release". The
# version of every file is derived from the tag.
name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  test:
    uses: ./.github/workflows/test.yml
  release:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    permissions:
      contents: write # to create the release
      packages: write # to push the image
    env:
      IMAGE: ghcr.io/etcd-parallax/parallax:${{ github.ref_name }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the version is derived from the tags
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: go.mod
          cache: false # publish nothing that another job has built
      - run: make release VERSION="$GITHUB_REF_NAME"
      # Go records a different version if the tag is not valid for the module,
      # such as v2.0.0 without /v2 in the module path.
      - name: Check that the binary has the version of the tag
        run: go version -m bin/parallax-linux-amd64 | awk '$1 == "mod" {print $3}' | grep -Fx "$GITHUB_REF_NAME"
      - name: Publish
        working-directory: bin
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          skopeo copy --all --dest-creds "$GITHUB_ACTOR:$GH_TOKEN" oci-archive:parallax-image.tar "docker://$IMAGE"
          mapfile -t files < <(cut -c67- SHA256SUMS)
          flags=(--verify-tag --generate-notes)
          if [[ $GITHUB_REF_NAME == *-* ]]; then flags+=(--prerelease); fi
          gh release create "$GITHUB_REF_NAME" "${flags[@]}" SHA256SUMS "${files[@]}"
