<configuration version="35">
  <folder id="shared" path="{path}" type="sendreceive" rescanIntervalS="3600" fsWatcherEnabled="true" fsWatcherDelayS="1">
    <device id="{hub}"/><device id="{site}"/>
  </folder>
  <device id="{hub}" compression="always"><address>tcp://{hub_address}:22000</address></device>
  <device id="{site}" compression="always"><address>dynamic</address></device>
  <gui enabled="false"/>
  <options>
    <listenAddress>tcp://{listen}:22000</listenAddress>
    <globalAnnounceEnabled>false</globalAnnounceEnabled>
    <globalAnnounceServer>https://127.0.0.1:9/unused</globalAnnounceServer>
    <localAnnounceEnabled>false</localAnnounceEnabled>
    <relaysEnabled>false</relaysEnabled>
    <natEnabled>false</natEnabled>
    <stunKeepaliveStartS>0</stunKeepaliveStartS>
    <stunServer>127.0.0.1:9</stunServer>
    <autoUpgradeIntervalH>0</autoUpgradeIntervalH>
    <releasesURL>http://127.0.0.1:9/unused</releasesURL>
    <urAccepted>-1</urAccepted>
    <urURL>http://127.0.0.1:9/unused</urURL>
    <crashReportingEnabled>false</crashReportingEnabled>
    <crashReportingURL>http://127.0.0.1:9/unused</crashReportingURL>
    <startBrowser>false</startBrowser>
    <setLowPriority>false</setLowPriority>
    <reconnectionIntervalS>5</reconnectionIntervalS>
  </options>
</configuration>
