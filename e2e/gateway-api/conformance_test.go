// SPDX-License-Identifier: Apache-2.0

// Package gatewayapi runs the Gateway API's conformance suite, and requires the results that Culvert claims.
package gatewayapi

import (
	"os"
	"slices"
	"testing"

	"sigs.k8s.io/controller-runtime/pkg/client"
	gatewayv1 "sigs.k8s.io/gateway-api/apis/v1"
	"sigs.k8s.io/gateway-api/conformance"
	reportv1 "sigs.k8s.io/gateway-api/conformance/apis/v1"
	"sigs.k8s.io/gateway-api/conformance/utils/suite"
	"sigs.k8s.io/gateway-api/pkg/features"
	"sigs.k8s.io/yaml"
)

const minExtendedHTTPTests = 57

func TestConformance(t *testing.T) {
	options := conformance.DefaultOptions(t)
	if len(options.SupportedFeatures) == 0 {
		options.SupportedFeatures = supportedFeatures(t, options)
	}
	// The suite writes its report in a cleanup function, which runs before this one.
	if options.ReportOutputPath != "" {
		t.Cleanup(func() { checkReport(t, options) })
	}
	conformance.RunConformanceWithOptions(t, options)
}

// supportedFeatures returns the features in the GatewayClass's status and all mesh features.
// The suite would read the latter from an XMesh, which Culvert does not have.
func supportedFeatures(t *testing.T, options suite.ConformanceOptions) []features.FeatureName {
	var class gatewayv1.GatewayClass
	if err := options.Client.Get(t.Context(), client.ObjectKey{Name: options.GatewayClassName}, &class); err != nil {
		t.Fatalf("cannot read the GatewayClass: %v", err)
	}
	names := features.SetsToNamesSet(features.MeshCoreFeatures, features.MeshExtendedFeatures)
	for _, feature := range class.Status.SupportedFeatures {
		names.Insert(features.FeatureName(feature.Name))
	}
	return names.UnsortedList()
}

// checkReport requires that no test of a profile failed or was skipped, and that enough extended tests ran.
func checkReport(t *testing.T, options suite.ConformanceOptions) {
	text, err := os.ReadFile(options.ReportOutputPath)
	if err != nil {
		t.Fatalf("cannot read the report: %v", err)
	}
	var report reportv1.ConformanceReport
	if err := yaml.Unmarshal(text, &report); err != nil {
		t.Fatalf("cannot parse the report: %v", err)
	}
	for _, name := range options.ConformanceProfiles {
		index := slices.IndexFunc(report.ProfileReports, func(profile reportv1.ProfileReport) bool {
			return profile.Name == string(name)
		})
		if index < 0 {
			t.Errorf("%s: not in the report", name)
			continue
		}
		profile := report.ProfileReports[index]
		if profile.Core.Result != reportv1.Success || profile.Core.Passed == 0 {
			t.Errorf("%s: core tests: %+v", name, profile.Core)
		}
		var extended reportv1.Status
		if profile.Extended != nil {
			extended = profile.Extended.Status
		}
		if extended.Failed+extended.Skipped > 0 {
			t.Errorf("%s: extended tests: %+v", name, extended)
		}
		if name == suite.GatewayHTTPConformanceProfileName && extended.Passed < minExtendedHTTPTests {
			t.Errorf("%s: %d extended tests passed; expected at least %d", name, extended.Passed, minExtendedHTTPTests)
		}
	}
}
