# CONTRIBUTING.md says which variables and which secret this needs.
name: Release

on:
  push:
    tags: ["v1.[0-9]+.[0-9]+"]

permissions:
  contents: write # to create the release

# Two runs could both find the version unpublished.
concurrency: release-${{ github.ref_name }}

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      REGISTRY: ${{ vars.REGISTRY }}
      TAG: ${{ github.ref_name }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Go derives the version in the program from the tags
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          check-latest: true
          cache: false # a release takes nothing from other runs
      - run: make release-notes TAG="$TAG"
      # Without a host, Docker would send the password to its default registry.
      - run: |
          : "${REGISTRY:?set the repository variable REGISTRY}"
          printenv PASSWORD | docker login "${REGISTRY%%/*}" --username "$LOGIN" --password-stdin
        env:
          LOGIN: ${{ vars.REGISTRY_USER }}
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
      - run: make release
      - run: make publish REGISTRY="$REGISTRY"
      - run: gh release create "$TAG" --verify-tag --title "$TAG" --notes-file bin/release-notes.md bin/release/*
        env:
          GH_TOKEN: ${{ github.token }}
