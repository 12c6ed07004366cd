#!/bin/sh
# Prints the list of a program's parts (SBOM) in CycloneDX's JSON format:
#
#   parts.sh PROGRAM [PACKAGE=VERSION...]
#
# The program itself names its Go modules. The other arguments are the Debian packages of the C libraries that are linked into it.
set -eu

program=$1
shift
own=v$("$(dirname "$0")/version.sh")
{
	go version -m "$program" | awk -v own="$own" '
		$1 == "mod" { print "golang/", $2, own }
		$1 == "dep" { print "golang/", $2, $3 }
		NR == 1 { print "golang/", "stdlib", substr($NF, 3) }'
	for package; do
		echo "deb/debian/ ${package%%=*} ${package#*=}"
	done
} | awk '
	# The package URL is the key by which scanners look up vulnerabilities.
	{
		version = $3
		gsub(/\+/, "%2B", version)
		url = "pkg:" $1 $2 "@" version
		part = sprintf("\"bom-ref\": \"%s\", \"name\": \"%s\", \"version\": \"%s\", \"purl\": \"%s\"}", url, $2, $3, url)
	}
	$2 ~ /\/dolmen$/ { program = "{\"type\": \"application\", " part; next }
	{ parts = parts (parts ? ",\n    " : "") "{\"type\": \"library\", " part }
	END {
		printf "{\n  \"bomFormat\": \"CycloneDX\", \"specVersion\": \"1.6\", \"version\": 1,\n"
		printf "  \"metadata\": {\"component\": %s},\n  \"components\": [\n    %s\n  ]\n}\n", program, parts
	}'
