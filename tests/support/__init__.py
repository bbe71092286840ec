"""Helpers shared by all test suites: private servers, fakes and the contract test harness."""
