//go:build publish

package publish

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const chart = "charts/dolmen"

// TestPublish gives each subtest a copy of one release, and an empty registry.
func TestPublish(t *testing.T) {
	released := newClone(t)
	released.release(t)

	for title, test := range map[string]func(*testing.T, *clone, *registry){
		"read back":       testReadBack,
		"retry":           testRetry,
		"wrong files":     testWrongFiles,
		"another commit":  testAnotherCommit,
		"only chart":      testOnlyChartDiffers,
		"lost push":       testLostPush,
		"cannot be asked": testCannotBeAsked,
	} {
		t.Run(title, func(t *testing.T) {
			c := released.copy(t)
			test(t, c, startRegistry(t, c))
		})
	}
}

func testReadBack(t *testing.T, c *clone, r *registry) {
	const ignored = "deploy/helm/dolmen/files/private"
	c.run(t, "echo "+ignored+" >>.git/info/exclude; touch "+ignored)
	c.run(t, r.publish())

	// skopeo verifies each blob that it copies, so equal manifests mean equal images.
	for image, target := range map[string]string{"dolmen": "dolmen", "dolmen-etcd": "etcd", "dolmen-bitnami": "bitnami"} {
		for _, arch := range []string{"amd64", "arm64"} {
			c.run(t, fmt.Sprintf(`rm -rf bin/pulled
				skopeo --override-arch=%[1]s copy --src-tls-verify=false docker://%[2]s/%[3]s:$VERSION dir:bin/pulled
				skopeo inspect --raw oci-archive:bin/release/dolmen-$VERSION-linux-%[1]s.%[4]s.oci.tar |
					cmp - bin/pulled/manifest.json`, arch, r.name, image, target))
		}
	}

	// The chart differs from that in the tree only by its default image, which all pods use.
	source := " --plain-http --version=$VERSION oci://" + r.name + "/" + chart
	image := r.name + "/dolmen:" + version
	images := regexp.MustCompile(`(?m)^ +image: (.*)$`).FindAllStringSubmatch(c.run(t, "$HELM template a"+source), -1)
	require.NotEmpty(t, images)
	for _, found := range images {
		require.Equal(t, image, found[1])
	}
	c.run(t, "rm "+ignored+"; $HELM pull --untar --untardir=bin/chart"+source)
	require.Regexp(t, `^diff .*/values.yaml\n\d+c\d+\n< image: dolmen\n---\n> image: "`+image+`"\n$`,
		c.fail(t, "diff -r deploy/helm/dolmen bin/chart/dolmen"))
}

// testRetry: a second run completes an interrupted one, and a third changes nothing.
func testRetry(t *testing.T, c *clone, r *registry) {
	r.setFault(answer(http.MethodPut, "dolmen-etcd", http.StatusForbidden, "no space"))
	require.Contains(t, c.fail(t, r.publish()), "run the command again")
	require.NotContains(t, strings.Join(r.takeWrites(), "\n"), chart, "a chart comes only after all images")

	r.setFault(nil)
	require.Contains(t, c.run(t, r.publish()), r.name+"/dolmen:"+version+" is published already")
	writes := r.takeWrites()
	require.Contains(t, writes, "PUT /v2/team/dolmen-etcd/manifests/"+version)
	require.Contains(t, writes, "PUT /v2/team/"+chart+"/manifests/"+version)
	require.NotContains(t, strings.Join(writes, "\n"), "/team/dolmen/")

	// Another checkout has other times and modes, and makes the release anew.
	other := c.copy(t)
	other.run(t, "umask 077; rm -r deploy/helm; git checkout -q deploy/helm")
	other.release(t)
	require.Equal(t, 4, strings.Count(other.run(t, r.publish()), "is published already"))
	require.Empty(t, r.takeWrites())
}

func testWrongFiles(t *testing.T, released *clone, r *registry) {
	const archive = "bin/release/dolmen-$VERSION-linux-arm64.etcd.oci.tar"
	for title, test := range map[string]struct {
		before   string // a script that runs before another release
		after    string
		expected string
	}{
		"changed file":     {after: "echo >>main.go", expected: "the tree has changes"},
		"new file":         {after: "touch deploy/helm/dolmen/templates/new.yaml", expected: "the tree has changes"},
		"later commit":     {after: "git commit -q --allow-empty -m second", expected: "it is from the commit"},
		"no release":       {after: "rm -r bin/release", expected: "has no release"},
		"not reproducible": {after: "mkdir bin/release.again", expected: "has not confirmed"},
		"damaged archive":  {after: "echo >>" + archive, expected: "do not match their checksums"},
		"one architecture": {
			after: "sed -i /arm64.etcd/d bin/release/SHA256SUMS", expected: "lacks the image dolmen-etcd for arm64",
		},
		"reverted change": {before: "echo >>main.go", after: "git checkout main.go", expected: "from a tree with changes"},
		"outdated chart": {
			before:   "sed -i 's/^version: .*/version: 1.0.0/' deploy/helm/dolmen/Chart.yaml; git commit -qam second",
			expected: "run make docs",
		},
	} {
		t.Run(title, func(t *testing.T) {
			c := released.copy(t)
			if test.before != "" {
				c.run(t, test.before)
				c.release(t)
			}
			c.run(t, test.after)
			r.requireRefusal(t, c, test.expected)
		})
	}

	// The files may be anywhere.
	released.run(t, "mv bin/release 'bin/from elsewhere'; "+r.publish()+" RELEASE='bin/from elsewhere/'")
}

func testAnotherCommit(t *testing.T, c *clone, r *registry) {
	c.run(t, r.publish())

	c.run(t, "git commit -q --allow-empty -m second")
	c.release(t)
	r.requireRefusal(t, c, "/dolmen:"+version+" is published with other bytes")
}

// testOnlyChartDiffers: the conflict of the last artifact stops the first one.
func testOnlyChartDiffers(t *testing.T, c *clone, r *registry) {
	c.run(t, "$HELM package -d bin deploy/helm/dolmen; $HELM push --plain-http bin/*.tgz oci://"+r.name+"/charts")
	r.requireRefusal(t, c, chart+":"+version+" is published with other bytes")
}

// testLostPush: success depends on what the registry serves afterwards.
func testLostPush(t *testing.T, c *clone, r *registry) {
	r.setFault(answer(http.MethodPut, chart, http.StatusCreated, ""))
	require.Contains(t, c.fail(t, r.publish()), "does not serve it")
}

// testCannotBeAsked: only the registry's own word counts as "not published".
func testCannotBeAsked(t *testing.T, c *clone, r *registry) {
	const reason = "nothing was pushed: cannot ask the registry"

	// Only the last question fails, and a push would succeed.
	for status, body := range map[int]string{
		http.StatusNotFound:            "<html>Not Found</html>",
		http.StatusForbidden:           `{"errors": [{"code": "DENIED"}]}`,
		http.StatusInternalServerError: `{"errors": [{"code": "MANIFEST_UNKNOWN"}]}`,
	} {
		t.Run(http.StatusText(status), func(t *testing.T) {
			r.setFault(answer(http.MethodGet, chart, status, body))
			defer r.setFault(nil)
			r.requireRefusal(t, c, reason)
		})
	}

	wrong := base64.StdEncoding.EncodeToString([]byte(user + ":wrong"))
	for title, config := range map[string]string{
		"no login": "{}", "wrong password": fmt.Sprintf(`{"auths": {%q: {"auth": %q}}}`, r.host, wrong),
	} {
		t.Run(title, func(t *testing.T) {
			output := c.fail(t, "echo '"+config+"' >bin/config.json; DOCKER_CONFIG=$PWD/bin "+r.publish())
			require.Regexp(t, reason+".*UNAUTHORIZED", output)
			require.Empty(t, r.takeWrites())
		})
	}

	t.Run("down", func(t *testing.T) {
		r.process.Kill()
		r.requireRefusal(t, c, reason)

		r.proxy.Close()
		require.Regexp(t, reason+".*connection refused", c.fail(t, r.publish()))
	})
}

func TestReleaseNotes(t *testing.T) {
	c := newClone(t)
	notes := func(changelog string) string {
		return "printf '" + changelog + "' >CHANGELOG.md; make -s release-notes TAG=v$VERSION; cat bin/release-notes.md"
	}
	const minor = `## 1.99\n\n### New\n\nminor\n\n## 1.9\n\nold\n`

	require.Equal(t, "### New\n\nminor\n", c.run(t, notes(`# Changelog\n\n## 1.99.20\n\nlater\n\n`+minor)))
	require.Equal(t, "patch\n", c.run(t, notes(`## 1.99.2\n\npatch\n\n`+minor)))
	require.Contains(t, c.fail(t, "make release-notes TAG=v1.99.3"), "this commit has the version "+version)
	require.Contains(t, c.fail(t, notes(`## 1.9\n\nold\n`)), "has no part for "+version)

	require.Contains(t, c.run(t, `"$SOURCE/tools/notes.sh"`), "###", "Dolmen's own version has notes")
}
